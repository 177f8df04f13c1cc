"""Tables that are computed from other tables: by a site's column mapping, and by a plan's cohort and variables."""
