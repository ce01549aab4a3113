"""Counts the bytes that another process has allocated and not freed, in Rust, C and C++ alike.

Resident memory also counts the free blocks that the allocator keeps for each thread, which hide a small leak or look like one.
mimalloc has no cheap counter, so this module reads its bookkeeping through /proc/PID/mem. The process goes on meanwhile,
so a count can be off by what changes during some milliseconds. The first block that another thread frees in a full page
counts until the page's own thread allocates again.

mimalloc divides its memory into aligned *segments*, and those into *slices*. A *page* is a run of slices with blocks of one size.
A segment begins with one descriptor for each slice. See `mi_segment_t` and `mi_page_t` in its types.h.
"""
import collections
import pathlib
import re
import struct

# The layouts are those of mimalloc 2.3.2, which this crate contains, on 64 bits.
CRATE = 'name = "libmimalloc-sys"\nversion = "0.1.49"\n'
SEGMENT_BYTES, SLICES_MAX = 32 << 20, 512
# cookie, slice_entries
SEGMENT = struct.Struct("=224xQ40xQ8x")
# slice_count, used, block_size, xthread_free
PAGE = struct.Struct("=I28xH6xQ8xQ32x")


def check_layout():
    """Raises ValueError if the program is built with another mimalloc."""
    if CRATE not in (pathlib.Path(__file__).resolve().parents[2] / "Cargo.lock").read_text():
        raise ValueError(f"mimalloc has changed: compare the layouts in {__file__} with its types.h")


def allocated_bytes(pid):
    """Rounded up to the sizes of the blocks. Raises OSError if the process has ended, or may not be traced."""
    # A segment's cookie is its address XOR a secret of the process. So the usual secret tells segments from other memory.
    by_secret = collections.defaultdict(list)
    with open(f"/proc/{pid}/mem", "rb", buffering=0) as memory:
        for address in aligned_addresses(pid):
            header = read(memory, address, SEGMENT.size + SLICES_MAX * PAGE.size)
            cookie, slices = SEGMENT.unpack_from(header)
            if cookie and 0 < slices <= SLICES_MAX:
                by_secret[cookie ^ address].append(header[SEGMENT.size:SEGMENT.size + slices * PAGE.size])
        return sum(segment_bytes(memory, descriptors) for descriptors in max(by_secret.values(), key=len, default=[]))


def aligned_addresses(pid):
    """Where segments may begin."""
    maps = pathlib.Path(f"/proc/{pid}/maps").read_text()
    for start, end in re.findall(r"^(\w+)-(\w+) rw-p 0+ 00:00 0 *(?:\[anon:.*)?$", maps, re.M):
        yield from range(-(-int(start, 16) // SEGMENT_BYTES) * SEGMENT_BYTES, int(end, 16), SEGMENT_BYTES)


def segment_bytes(memory, descriptors):
    total, offset = 0, 0
    while offset < len(descriptors):
        slices, used, block_bytes, freed = PAGE.unpack_from(descriptors, offset)
        # Blocks that other threads have freed count as used until the page's thread collects them. Two bits of their list are flags.
        freed &= ~3
        while freed and used:
            used, freed = used - 1, int.from_bytes(read(memory, freed, 8), "little")
        total += used * block_bytes
        offset += max(slices, 1) * PAGE.size
    return total


def read(memory, address, size):
    """Zeros if the memory is no longer mapped, or if a list has changed and `address` is none."""
    try:
        memory.seek(address)
        return memory.read(size).ljust(size, b"\0")
    except (OSError, OverflowError, ValueError):
        return bytes(size)
