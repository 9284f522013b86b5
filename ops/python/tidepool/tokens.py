"""A team's token. Its last digits tell which authority vouches for the hosts of its cluster."""

import hashlib
import re
import ssl
from contextlib import aclosing

import httpx

from .errors import InvalidError, TidepoolError

DIGEST_DIGITS = 32
MAX_AUTHORITY_BYTES = 64 << 10
FETCH_TIME_S = 3


def check_token(text: str) -> str:
    token = text.lstrip("\ufeff").strip()
    if not re.fullmatch("e2b_[0-9a-f]{88}", token):
        raise InvalidError(
            "a token is e2b_ and 88 hex digits, as `tidepool token create` prints it"
        )
    return token


async def trust_authority(context: ssl.SSLContext, host: httpx.URL, token: str) -> None:
    """Fetches the authority from a host that is not trusted yet, and so does not get the token."""
    timeout = httpx.Timeout(FETCH_TIME_S).as_dict()
    request = httpx.Request("GET", f"{host}/v1/authority", extensions={"timeout": timeout})
    pem = b""
    async with (
        httpx.AsyncHTTPTransport(verify=False) as transport,
        aclosing(await transport.handle_async_request(request)) as response,
    ):
        async for piece in response.aiter_raw():
            pem += piece
            if len(pem) > MAX_AUTHORITY_BYTES:
                break
    if hashlib.sha256(pem).hexdigest()[:DIGEST_DIGITS] != token[-DIGEST_DIGITS:]:
        raise TidepoolError(f"{host} is not of the token's cluster, so it did not get the token")
    context.load_verify_locations(cadata=pem.decode())
