"""Asyncio's tasks: who owns them, how long they wait, and what happens when they fail."""
