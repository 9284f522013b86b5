"""Keeps one word in its memory and nowhere else. It runs in the sandbox of `keeper.sh`.

A client sends a new word or an empty line, and receives the word that is kept.
"""

import socket


def main() -> None:
    word = b""
    server = socket.create_server(("127.0.0.1", 7000))
    # The command that started this process waits for the end of its output.
    with open(1, "w") as output:
        print("listening", file=output)
    while True:
        client, _ = server.accept()
        with client, client.makefile("rb") as lines:
            word = lines.readline().strip() or word
            client.sendall(word + b"\n")


if __name__ == "__main__":
    main()
