import io
import os
import tarfile

import pytest

from tidepool import FileEvent
from tidepool.archives import unpack_directory

ODD_NAME = "a b+&?#%\u2028é"


def test_file_is_written_moved_listed_and_removed(sandbox):
    files = sandbox.files
    info = files.write(f"a/{ODD_NAME}", "text", mode=0o600)
    assert (info.path, info.bytes, info.mode) == (f"/code/a/{ODD_NAME}", 4, 0o600)
    assert files.stat(info.path) == info
    assert files.make_dir("b").kind == "directory"
    files.move(info.path, "b/c")
    files.remove("a")
    assert [entry.path for entry in files.list("/code", depth=2)] == ["/code/b", "/code/b/c"]
    assert files.read("b/c") == b"text"


def test_refusals_are_os_errors(sandbox):
    with pytest.raises(FileNotFoundError, match="absent"):
        sandbox.files.read("absent")
    with pytest.raises(IsADirectoryError):
        sandbox.files.write("/etc", bytes(20 << 20))
    with pytest.raises(FileExistsError):
        sandbox.files.make_dir("/etc")
    with pytest.raises(PermissionError):
        sandbox.files.as_user("nobody").read("/etc/shadow")


def test_large_file_comes_back_whole_or_not_at_all(sandbox, tmp_path):
    data = os.urandom(20_000_001)
    (tmp_path / "up").write_bytes(data)
    sandbox.files.upload(tmp_path / "up", "large")
    with pytest.raises(OSError, match="limit"):
        sandbox.files.download("large", tmp_path / "down", max_bytes=1 << 20)
    assert os.listdir(tmp_path) == ["up"]
    sandbox.files.download("large", tmp_path / "down")
    assert (tmp_path / "down").read_bytes() == data


def test_directory_comes_back_without_links_that_leave_it(sandbox, tmp_path):
    up, down = tmp_path / "up", tmp_path / "down"
    (up / "a/empty").mkdir(parents=True)
    (up / ODD_NAME).write_text("text")
    (up / "a/link").symlink_to(f"../{ODD_NAME}")
    sandbox.files.upload_dir(up, "tree")
    sandbox.exec("ln -s /etc tree/out; chmod 4777 tree/a/link", check=True)
    assert [os.path.normpath(name) for name in sandbox.files.download_dir("tree", down)] == ["out"]
    assert (down / "a/link").read_text() == "text"
    assert (down / ODD_NAME).stat().st_mode & 0o7777 == 0o755
    assert (down / "a/empty").is_dir()


def test_directory_with_hard_links_can_be_uploaded_again(sandbox, tmp_path):
    (tmp_path / "a").touch()
    os.link(tmp_path / "a", tmp_path / "b")
    for text in ["one", "two"]:
        (tmp_path / "a").write_text(text)
        sandbox.files.upload_dir(tmp_path, ".")
        assert sandbox.exec("test a -ef b && cat a b").text == 2 * text


def test_directory_with_special_files_gives_the_others(sandbox, tmp_path):
    sandbox.exec(["python3", "-c", "from socket import *; socket(AF_UNIX).bind('s')"], check=True)
    sandbox.exec("mkfifo fifo; touch file", check=True)
    sandbox.files.download_dir(".", tmp_path)
    assert os.listdir(tmp_path) == ["file"]


def test_watch_sees_changes_from_its_start(sandbox):
    sandbox.files.make_dir("a")
    with sandbox.files.watch(".", recursive=True) as events:
        sandbox.exec(["touch", f"a/{ODD_NAME}"])
        assert next(events) == FileEvent(f"a/{ODD_NAME}", "created")


def test_hostile_archive_touches_nothing_outside(tmp_path):
    root, victim = tmp_path / "root", tmp_path / "victim"
    root.mkdir()
    victim.write_text("intact")
    (root / "old-dir").symlink_to(tmp_path)
    (root / "old-file").symlink_to(victim)
    harmless = [("here", tarfile.SYMTYPE, "."), ("old-file", tarfile.REGTYPE, "")]
    hostile = [
        ("../victim", tarfile.REGTYPE, ""),
        (str(victim), tarfile.REGTYPE, ""),
        ("old-dir/victim", tarfile.REGTYPE, ""),
        (".", tarfile.SYMTYPE, "victim"),
        ("up", tarfile.SYMTYPE, ".."),
        ("absolute", tarfile.SYMTYPE, str(victim)),
        ("here/up", tarfile.SYMTYPE, ".."),
        ("a/up", tarfile.SYMTYPE, "../here/.."),
        ("hard", tarfile.LNKTYPE, "../victim"),
        ("device", tarfile.CHRTYPE, ""),
    ]
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        for entry in harmless + hostile:
            member = tarfile.TarInfo()
            member.name, member.type, member.linkname = entry
            tar.addfile(member)
    assert unpack_directory(archive, root) == [name for name, _, _ in hostile]
    assert sorted(os.listdir(root)) == ["here", "old-dir", "old-file"]
    assert victim.read_text() == "intact"
