"""Compares one output stream of a command with the bytes that an earlier answer has brought.

`output.py` uses this module. `docs/design/64-repeated-output.md` has the rules, which
`proto/src/exec_output/stream.rs` implements for the other clients.
"""

from collections import deque
from hashlib import blake2b

BLOCK_BYTES = 4 << 10
RECENT_BYTES = 64 << 10
MAX_DIGESTS = 1 << 18
HELD_BYTES = 8 << 20


class Excerpt:
    """Bytes of a stream, and their position in it."""

    def __init__(self, offset: int = 0) -> None:
        self.offset = offset
        self.data = bytearray()

    @property
    def end(self) -> int:
        return self.offset + len(self.data)

    def get(self, start: int, end: int) -> bytearray:
        return self.data[start - self.offset : end - self.offset]

    def drop_front(self, count: int) -> None:
        del self.data[:count]
        self.offset += count


class KnownOutput:
    """A bounded memory of the reader's bytes: digests of blocks, then the recent bytes."""

    def __init__(self, start: int = 0) -> None:
        self.start = start
        self.recent = Excerpt(start)
        self._digests: deque[bytes] = deque(maxlen=MAX_DIGESTS)

    def push(self, data: bytes) -> None:
        self.recent.data += data
        while len(self.recent.data) >= RECENT_BYTES + BLOCK_BYTES:
            self._digests.append(digest_block(self.recent.data[:BLOCK_BYTES]))
            self.recent.drop_front(BLOCK_BYTES)

    def compare(self, new: Excerpt, start: int) -> int | None:
        """Returns where the next comparison has to begin, or None if the bytes differ."""
        at, end = max(start, new.offset, self.start), min(new.end, self.recent.end)
        if at >= end:
            return at
        oldest = self.recent.offset - len(self._digests) * BLOCK_BYTES
        if at < oldest:
            return None
        if at < self.recent.offset:
            # A block whose beginning the answer lacks cannot be compared.
            at += (oldest - at) % BLOCK_BYTES
        while at < self.recent.offset and at + BLOCK_BYTES <= end:
            digest = self._digests[(at - oldest) // BLOCK_BYTES]
            if digest_block(new.get(at, at + BLOCK_BYTES)) != digest:
                return None
            at += BLOCK_BYTES
        if at < self.recent.offset or at >= end:
            return at
        return end if new.get(at, end) == self.recent.get(at, end) else None


def digest_block(block: bytearray) -> bytes:
    return blake2b(block, digest_size=8).digest()


class StreamProgress:
    """One stream: the bytes that the reader has, and the position of the present answer."""

    def __init__(self) -> None:
        self.position = 0
        self.has_gap = False
        self._known = KnownOutput()
        self._held: Excerpt | None = None
        self._compared_to = 0

    @property
    def is_behind(self) -> bool:
        """The reader has bytes that the present answer has not reached."""
        reached = max(self.position, self._known.start)
        return self._held is not None and reached < self._known.recent.end

    def rewind(self) -> None:
        """Begins another answer, which repeats the stream."""
        self.position, self._compared_to, self._held = 0, 0, Excerpt()

    def drop_held(self) -> None:
        """Ends the comparison, once no restart can follow."""
        self._held = None

    def take(self, offset: int, data: bytes) -> bytes | None:
        """Returns the part that the reader lacks, or None if the reader has other bytes."""
        self.position = offset + len(data)
        if self._held is not None:
            if offset != self._held.end:
                self._held = Excerpt(offset)
            elif len(self._held.data) >= 2 * HELD_BYTES:
                self._held.drop_front(len(self._held.data) - HELD_BYTES)
            self._held.data += data
            if (compared_to := self._known.compare(self._held, self._compared_to)) is None:
                return None
            self._compared_to = compared_to
        if offset > self._known.recent.end:
            self._known, self.has_gap = KnownOutput(offset), True
        new = data[self._known.recent.end - offset :]
        self._known.push(new)
        return new

    def restart(self) -> Excerpt:
        """Forgets the earlier answers, and returns the output of the present answer."""
        held, self._held = self._held or Excerpt(), None
        self._known, self.has_gap = KnownOutput(held.offset), held.offset > 0
        self._known.push(bytes(held.data))
        return held
