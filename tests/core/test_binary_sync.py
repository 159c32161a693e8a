"""Tests that flushing a file to disk keeps its content."""

from demo_t2v.core.atomic_io import atomic_write


def test_atomic_write_keeps_a_final_ctrl_z_byte(tmp_path):
    """Windows removes this byte when it opens a file for reading and writing in text mode."""
    with atomic_write(tmp_path / "weights") as partial:
        partial.write_bytes(b"tensor\x1a")
    assert (tmp_path / "weights").read_bytes() == b"tensor\x1a"
