"""Empty jobs a second: with `aegis worker`, and with Celery on Redis."""
