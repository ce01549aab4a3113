"""Counts the bytes that another process has allocated and not freed, in Rust, C and C++ alike.

Resident memory also counts the free blocks that the allocator keeps for each thread, which hide a small leak or look like one.
mimalloc has no cheap counter, so this module reads its bookkeeping through /proc/PID/mem. The process goes on meanwhile,
so a count can be off by what changes during some milliseconds.

mimalloc divides its memory into aligned *areas*, and those into *slices*. A *page* is a run of slices with blocks of one size.
An area begins with one descriptor for each slice. See `mi_page_t` in its types.h, and `MI_PAGE_META_ALIGNMENT` in its config.h.
"""
import pathlib
import re
import struct

# The layouts are those of this version, on 64 bits.
CRATE = 'name = "libmimalloc-sys"\nversion = "3.7.3"\n'
AREA_BYTES, SLICES = 256 << 20, 4096
# block_size, the low bits of xused, self, xthread_free
PAGE = struct.Struct("=32xQH6xQ8xQ56x")


def check_layout():
    """Raises ValueError if the program is built with another mimalloc."""
    if CRATE not in (pathlib.Path(__file__).resolve().parents[2] / "Cargo.lock").read_text():
        raise ValueError(f"mimalloc has changed: compare the layouts in {__file__} with its types.h")


def allocated_bytes(pid):
    """Rounded up to the sizes of the blocks. Raises OSError if the process has ended, or may not be traced."""
    with open(f"/proc/{pid}/mem", "rb", buffering=0) as memory:
        return sum(area_bytes(memory, address) for address in aligned_addresses(pid))


def aligned_addresses(pid):
    """Where areas may begin."""
    maps = pathlib.Path(f"/proc/{pid}/maps").read_text()
    for start, end in re.findall(r"^(\w+)-(\w+) rw-p 0+ 00:00 0 *(?:\[anon:.*)?$", maps, re.M):
        yield from range(-(-int(start, 16) // AREA_BYTES) * AREA_BYTES, int(end, 16), AREA_BYTES)


def area_bytes(memory, address):
    total = 0
    for index, (block_bytes, used, first, freed) in enumerate(PAGE.iter_unpack(read(memory, address, SLICES * PAGE.size))):
        # Only the first descriptor of a page points to itself. That also tells an area from other memory.
        if first != address + index * PAGE.size:
            continue
        # Blocks that other threads have freed count as used until the page's thread collects them. The lowest bit of their list is a flag.
        freed &= ~1
        while freed and used:
            used, freed = used - 1, int.from_bytes(read(memory, freed, 8), "little")
        total += used * block_bytes
    return total


def read(memory, address, size):
    """Zeros if the memory is no longer mapped, or if a list has changed and `address` is none."""
    try:
        memory.seek(address)
        return memory.read(size).ljust(size, b"\0")
    except (OSError, OverflowError, ValueError):
        return bytes(size)
