"""Empty jobs: with `aegis worker`, with Celery on Redis, and with Celery on a directory."""
