"""Single sign-on at the console: the login flow and its pages."""
