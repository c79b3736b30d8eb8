"""A backup must survive a power failure, because its records are deleted next."""

import os

import pytest

from shardlane_cli.repair.new_file import write_new_file


def test_content_is_on_disk_before_the_file_appears_and_its_name_afterward(tmp_path, monkeypatch):
    path, synced, fsync = tmp_path / "backup.jsonl", [], os.fsync

    def observed_fsync(descriptor):
        fsync(descriptor)
        synced.append((os.fstat(descriptor), path.exists()))

    monkeypatch.setattr(os, "fsync", observed_fsync)
    write_new_file(path, [b"first\n", b"second\n"])
    order = [(status.st_ino, has_appeared) for status, has_appeared in synced]
    assert order == [(path.stat().st_ino, False), (tmp_path.stat().st_ino, True)]
    assert synced[0][0].st_size == len(b"first\nsecond\n")


def test_failed_flush_raises_and_leaves_no_file(tmp_path, monkeypatch):
    def full_disk(descriptor):
        raise OSError("No space left on device")

    monkeypatch.setattr(os, "fsync", full_disk)
    with pytest.raises(OSError, match="No space"):
        write_new_file(tmp_path / "backup.jsonl", [b"record\n"])
    assert list(tmp_path.iterdir()) == []
