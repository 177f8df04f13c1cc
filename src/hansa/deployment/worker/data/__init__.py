"""How a worker loads its site's data: bindings, caches, data versions and the agreed schema."""
