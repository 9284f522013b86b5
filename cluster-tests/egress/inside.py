"""Runs in a sandbox, in front of a test's own lines. Its client knows nothing of Tidepool."""

import urllib.error
import urllib.request


def ask(url: str, body: str | None = None, **headers: str) -> None:
    """Prints the status, the proxy's part and the start of the body, or the error."""
    url = f"https://api.good.test{url}" if url.startswith("/") else url
    try:
        data = None if body is None else body.encode()
        response = urllib.request.urlopen(urllib.request.Request(url, data, headers))
    except urllib.error.HTTPError as error:
        response = error
    except OSError as error:
        print("error", error)
        return
    text = response.read().decode().strip("\0\n")
    print(response.status, response.headers.get("Tidepool-Effect", "-"), text, flush=True)
