from tests.event.conftest import place, store_run

__all__ = ["place", "store_run"]
