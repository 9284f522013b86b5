"""Runs inside a sandbox, and fills /workspace with sources, dependencies and a database.

usage: make_workspace.py FILES BYTES

The files have about BYTES together, and so has the database. Both compress to half.
"""

import os
import random
import sqlite3
import sys
from collections.abc import Iterator
from pathlib import Path

FILES_OF_A_DIRECTORY = 20
DIRECTORIES_OF_A_PACKAGE = 25
C_FILES = 40
# Four rows fill a page.
ROW_BYTES = 1000
TESTS = """
import pathlib, sqlite3, subprocess

def test_program():
    subprocess.run("build/program", check=True)

def test_dependencies():
    for directory in sorted(pathlib.Path("deps").glob("*/*"))[::25]:
        assert all(bytes.fromhex(file.read_text()) for file in directory.iterdir())

def test_rows():
    db = sqlite3.connect("data/db")
    (last,) = db.execute("select max(id) from items").fetchone()
    for row in range(1, last, last // 1000 + 1):
        assert db.execute("select text from items where id = ?", [row]).fetchone()
"""


def write_files(top: str, count: int, mean_bytes: float, chance: random.Random) -> None:
    for number in range(count):
        package, module = divmod(number // FILES_OF_A_DIRECTORY, DIRECTORIES_OF_A_PACKAGE)
        directory = Path(top, f"package-{package}", f"module-{module}")
        if number % FILES_OF_A_DIRECTORY == 0:
            directory.mkdir(parents=True)
        text = chance.randbytes(1 + int(chance.expovariate(2 / mean_bytes))).hex()
        (directory / f"file-{number}").write_text(text)


def write_program() -> None:
    for file in range(C_FILES):
        body = "(int n) { int sum = 0; while (n--) sum += n * sum % 7 + 1; return sum; }\n"
        functions = "".join(f"int sum_{file}_{n}{body}" for n in range(2))
        Path(f"src/part-{file}.c").write_text(f"#include <stdio.h>\n{functions}")
    Path("src/main.c").write_text("int main(void) { return 0; }\n")
    Path("test_all.py").write_text(TESTS)
    Path(".gitignore").write_text("/build\n/data\n/deps\n__pycache__\n")


def write_database(rows: int, chance: random.Random) -> None:
    def draw_rows() -> Iterator[tuple[str]]:
        return ((chance.randbytes(ROW_BYTES // 2).hex(),) for _ in range(rows))

    Path("data").mkdir()
    with sqlite3.connect("data/db") as db:
        db.execute("create table items (id integer primary key, text)")
        db.executemany("insert into items (text) values (?)", draw_rows())


def main() -> None:
    files, size = map(int, sys.argv[1:])
    chance, sources = random.Random(size), files // 10 + 1
    os.chdir("/workspace")
    write_files("src", sources, size / files, chance)
    write_files("deps", files - sources, size / files, chance)
    write_program()
    rows = size // 1024 + 1
    write_database(rows, chance)
    print(rows)


if __name__ == "__main__":
    main()
