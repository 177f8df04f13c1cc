collect_ignore = ["project"]  # its modules run only in launched processes
