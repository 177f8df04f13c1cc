"""SVG charts, and a query's answer as text, files and figures.

Answers and skew reports display themselves, and reports display answers without importing a protocol, so this
package lies below them all.
"""
