"""Counts the bytes of the chunks that a command still holds, whatever else Python allocates."""


class ByteCounter:
    """`counted(data)` gives equal bytes. They, and slices of them, count until they are let go."""

    def __init__(self):
        self.most = self.total = 0
        sizes, held = {}, self

        class Counted(bytes):
            def __init__(self, _):
                sizes[id(self)] = len(self)
                held.total += len(self)
                held.most = max(held.most, sum(sizes.copy().values()))

            def __getitem__(self, where):
                part = super().__getitem__(where)
                return Counted(part) if isinstance(where, slice) and len(part) > 1_000 else part

            def __del__(self):
                del sizes[id(self)]

        self.counted = Counted
