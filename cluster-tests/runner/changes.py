"""Reads from git which files have changed lately, which decides CI's order."""

import subprocess
from pathlib import Path

# A longer push has changed nearly every subject within this many commits.
COMMITS = 200


def run_git(root: Path, *arguments: str) -> str:
    """Returns git's output. A failure only costs the order, so it counts as no output."""
    # The oldest commit of a shallow clone would seem to have added every file.
    argv = ["git", "-c", "log.showRoot=false", "-c", "log.showSignature=false", *arguments]
    result = subprocess.run(argv, cwd=root, capture_output=True, check=False)
    return "" if result.returncode else result.stdout.decode(errors="replace")


def read_changes(root: Path) -> list[list[str]]:
    """Returns the files of each change, newest first: uncommitted work, and then each commit.

    A merge counts as one commit with all that it has brought in.
    """
    # An unpacked tarball may lie inside another repository.
    if not (root / ".git").exists():
        return []
    names = ["--name-only", "--no-renames", "-z"]
    uncommitted = run_git(root, "diff", *names, "HEAD", "--")
    uncommitted += run_git(root, "ls-files", "--others", "--exclude-standard", "-z")
    # No name of a file starts with a slash, so this format marks the start of a commit.
    log = run_git(root, "log", *names, "--first-parent", "-m", f"-{COMMITS}", "--format=%x00/")
    texts = [uncommitted, *log.split("\0/\0")]
    changes = [[name for name in text.removeprefix("\n").split("\0") if name] for text in texts]
    return [files for files in changes if files]
