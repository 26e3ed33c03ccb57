"""The progress of a group in one partition: the first message that is not handled yet.

Messages are delivered in order, and may be handled in any order. The position moves only when all
messages before it are handled, so a committed position never skips an unhandled one.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence


class HandledOffsets:
    """The progress in one partition. `position` is the offset that can be committed."""

    def __init__(self, position: int) -> None:
        self.start = position
        """The first position, or the target of the program's last `seek`."""
        self._next = position
        self._open: dict[int, bool] = {}
        """Delivered offsets, in order, from the first unhandled one on. True: the message is
        handled, but not all messages before it are."""
        self._back: set[int] = set()
        """Offsets in `_open` that were given back, and will be delivered again."""
        self._batches: set[int] = set()
        """Offsets in `_open` that stand for a whole batch, or were delivered in one."""
        self._has_jumped = False
        """Whether a `restart` has moved the position, and no transaction has committed that."""

    def restart(self, position: int) -> None:
        """Start again at another position, and forget the delivered messages."""
        self.start = self._next = position
        self._has_jumped = True
        self._open.clear()
        self._back.clear()
        self._batches.clear()

    @property
    def position(self) -> int:
        return next(iter(self._open), self._next)

    @property
    def end(self) -> int:
        """The position after the delivered messages, or the first one that was given back."""
        return min(self._back, default=self._next)

    @property
    def has_gap(self) -> bool:
        """Whether a message was given back and a later one was not, which no position can
        express."""
        end = self.end
        back = self._back
        return bool(back) and any(offset > end and offset not in back for offset in self._open)

    @property
    def is_settled(self) -> bool:
        """Whether no message is left for a transaction to commit: none is delivered or given back,
        and no `seek` has jumped over any."""
        return not self._open and not self._has_jumped

    @property
    def has_open(self) -> bool:
        """Whether a delivered message is not handled yet."""
        return bool(self._open)

    @property
    def is_idle(self) -> bool:
        """Whether all delivered messages are handled or given back."""
        return all(done or offset in self._back for offset, done in self._open.items())

    def handed_out(self, offset: int) -> None:
        """Note that a message was delivered, perhaps again."""
        if offset >= self._next:
            self._next = offset + 1
            self._open[offset] = False
        elif self._back:
            self._back.discard(offset)

    def each_out(self, offsets: Sequence[int]) -> None:
        """Note that several messages were delivered, in their order."""
        if offsets[0] >= self._next:
            self._next = offsets[-1] + 1
            self._open.update(dict.fromkeys(offsets, False))
        else:
            for offset in offsets:
                self.handed_out(offset)

    def many_out(self, offsets: Sequence[int]) -> None:
        """Note that messages were delivered as a batch, and will be handled together."""
        if len(self._batches) > 2 * len(self._open):  # transactions have handled the others
            self._batches.intersection_update(self._open)
        if offsets[0] >= self._next:
            self._open[offsets[0]] = False
            self._next = offsets[-1] + 1
            self._batches.add(offsets[0])
        else:
            self.each_out(offsets)
            self._batches.update(offsets)

    def many_handled(self, offsets: Sequence[int]) -> None:
        """Mark the messages of a batch as handled. This has no effect after a `restart`."""
        for offset in [at for at in self._open if at == offsets[0] or at in offsets]:
            self._batches.discard(offset)
            self.handled(offset)

    def batches_handled(self, except_for: Collection[int] = ()) -> None:
        """Mark all delivered batches as handled, except the one with these offsets."""
        for offset in self._batches.difference(self._back, except_for):
            self.handled(offset)
        self._batches.intersection_update(except_for)

    def given_back(self, offset: int) -> bool:
        """Note that a message will be delivered again. Returns False if it was not delivered since
        the last `restart`, because it will be fetched then."""
        if offset in self._open:
            self._open[offset] = False
            self._back.add(offset)
        return offset < self._next

    def unfinished(self, offsets: Sequence[int]) -> list[int]:
        """Return those of the delivered offsets that are neither handled nor given back. The first
        offset of a batch stands for all of them."""
        if offsets[0] in self._batches and self._open.get(offsets[0]) is False:
            self._batches.discard(offsets[0])
            self._open = dict(sorted((dict.fromkeys(offsets, False) | self._open).items()))
        return [at for at in offsets if self._open.get(at) is False and at not in self._back]

    def passed(self, offset: int) -> None:
        """Skip a message."""
        self._next = max(self._next, offset + 1)

    def handled(self, offset: int) -> None:
        """Mark a message as handled. This has no effect for a message that is not open."""
        if offset not in self._open:
            return
        self._open[offset] = True
        self._back.discard(offset)
        self._settle()

    def _settle(self) -> None:
        """Forget the handled messages before the first unhandled one."""
        done = []
        for first, is_handled in self._open.items():
            if not is_handled:
                break
            done.append(first)
        for first in done:
            del self._open[first]

    def all_before(self, offset: int) -> None:
        """Mark all messages before this offset as handled."""
        if offset >= self._next:
            self._open.clear()
        self._open = {at: is_handled for at, is_handled in self._open.items() if at >= offset}
        self._back = {at for at in self._back if at >= offset}
        self._settle()
        self._next = max(self._next, offset)
        self._has_jumped &= offset < self.start

    def all_handled(self, except_for: Collection[int] = ()) -> None:
        """Mark all delivered messages as handled, except these and those that were given back."""
        if not self._back and not except_for:
            self._open.clear()
            return
        left = self._back.union(except_for)
        for offset in self._open.keys() - left:
            self._open[offset] = True
        self._settle()
