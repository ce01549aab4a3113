"""The Redis protocol, RESP2 and RESP3, as far as the benchmark needs it."""
import socket

# Seconds after which a server that has not replied counts as hanging.
TIMEOUT = 60


class Error(Exception):
    """An error reply."""


class Incomplete(Exception):
    """The bytes end within a value."""


def encode(*words):
    """The bytes of one command."""
    words = [word if isinstance(word, bytes) else str(word).encode() for word in words]
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in words)


def parse(data, at=0):
    """The value that begins at `at`, and its end. A map becomes a flat list. An error is returned, not raised."""
    end = data.find(b"\r\n", at)
    if end < 0:
        raise Incomplete
    kind, line, at = data[at:at + 1], data[at + 1:end], end + 2
    if kind in b"$=":
        end = at + int(line)
        if end < at:
            return None, at
        if len(data) < end + 2:
            raise Incomplete
        return data[at:end], end + 2
    if kind in b"*~%>":
        if line == b"-1":
            return None, at
        items = []
        for _ in range(int(line) * (2 if kind == b"%" else 1)):
            item, at = parse(data, at)
            items.append(item)
        return items, at
    if kind == b":":
        return int(line), at
    if kind == b"-":
        return Error(line.decode(errors="replace")), at
    return (None if kind == b"_" else line), at


def connect(address):
    host, port = address.rsplit(":", 1)
    connection = socket.create_connection((host, int(port)), TIMEOUT)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connection


class Connection:
    """A blocking client. Its address is HOST:PORT, or HOST:PORT/DATABASE."""

    def __init__(self, address):
        address, _, database = address.partition("/")
        self.socket = connect(address)
        if database:
            self.ask("SELECT", database)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.socket.close()

    def ask(self, *words):
        """The reply to one command. Raises an error reply."""
        return self.pipeline([words])[0]

    def pipeline(self, commands):
        """The replies to several commands. Raises the first error reply."""
        replies, _ = self.exchange(b"".join(encode(*words) for words in commands), len(commands))
        for reply in replies:
            if isinstance(reply, Error):
                raise reply
        return replies

    def exchange(self, request, count):
        """Sends bytes and reads `count` replies. Returns their values and their bytes."""
        self.socket.sendall(request)
        replies, data, at = [], b"", 0
        while len(replies) < count:
            try:
                reply, at = parse(data, at)
                replies.append(reply)
            except Incomplete:
                if not (more := self.socket.recv(1 << 20)):
                    raise ConnectionError("the server has closed the connection") from None
                data += more
        return replies, data
