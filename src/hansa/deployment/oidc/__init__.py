"""Single sign-on for the console: the settings, and the client of an OpenID Connect provider."""
