"""`aegis plan`: previews the deployment of a whole application."""
