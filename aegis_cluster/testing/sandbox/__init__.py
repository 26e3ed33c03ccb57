"""A broker for the tests of an application, which waits for its work and skips time."""
