"""Decides which certificates a client accepts."""

import hashlib
import ssl

from .connections import Endpoint
from .drivers import Driver, Places
from .errors import Untrusted, unreachable
from .request import Request
from .target import Target
from .wire import CONNECT_TIMEOUT, Broken, Connection

# The certificate of a cluster's CA has less than 1 KiB.
CA_BYTES_MAX = 16 << 10
SEQUENCE = 0x30
# The tags before the public key: version, serial number, algorithm, issuer, validity and subject (RFC 5280, 4.1).
BEFORE_KEY = (0xA0, 0x02, SEQUENCE, SEQUENCE, SEQUENCE, SEQUENCE)


class Trust:
    def __init__(self, driver: Driver, target: Target) -> None:
        # Loading the CAs of the system is slow, and plain HTTP does not need them.
        if not target.ca_hash and any(url.startswith("https:") for url in target.urls):
            try:
                self.context = ssl.create_default_context(cafile=target.ca_file)
            except OSError as error:
                advice = "`folkmoot keys show --ca` prints a CA"
                raise Untrusted(f"cannot read {target.ca_file}: {error}. {advice}") from None
        else:
            self.context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        # The cluster's CA signs only for members, and each member is as good as another.
        self.context.check_hostname = not target.ca_hash
        self.missing, self._driver = target.ca_hash, driver
        self._turns = {url: Places(driver, 1) for url in target.urls}

    async def prepare(self, url: str, timeout: float) -> None:
        """Fetches the CA of a client string. The string has only the hash of its key, but `ssl` needs a certificate."""
        if self.missing and url.startswith("https:"):
            with self._driver.until(seconds=min(timeout, CONNECT_TIMEOUT)):
                return await self._turns[url].run(lambda: self._load(url, timeout))
            raise unreachable(url, TimeoutError("timed out"))

    async def _load(self, url: str, timeout: float) -> None:
        try:
            if wanted := self.missing:
                certificate = with_key(await _fetch(self._driver, url, timeout), wanted)
                # Anybody can put the key into a false certificate. Only a member passes a handshake with it.
                trial = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
                trial.check_hostname = False
                trial.load_verify_locations(cadata=certificate)
                (await Connection.open(self._driver, url, trial, timeout)).close()
                self.context.load_verify_locations(cadata=certificate)
                self.missing = None
        except (ValueError, IndexError, ssl.SSLError) as error:
            advice = "Get a new client string with `folkmoot token create`"
            raise Untrusted(f"cannot trust {url}: it does not have the CA of the client string. {advice}") from error
        except Broken as error:
            raise unreachable(url, error) from error


def with_key(data: bytes, key_hash: bytes) -> bytes:
    """Returns the first certificate in `data`, if its public key has this hash. Anybody may have made `data`."""
    at, end = _element(data, 0, SEQUENCE)
    at, _ = _element(certificate := data[:end], at, SEQUENCE)
    for tag in BEFORE_KEY:
        _, at = _element(certificate, at, tag)
    if hashlib.sha256(certificate[at : _element(certificate, at, SEQUENCE)[1]]).digest() != key_hash:
        raise ValueError("the certificate has another key")
    return certificate


def _element(data: bytes, at: int, tag: int) -> tuple[int, int]:
    """The start and the end of the content of a DER element."""
    size, start = data[at + 1], at + 2
    if data[at] != tag or size == 0x80:
        raise ValueError("the certificate is malformed")
    if size > 0x80:
        start += size - 0x80
        size = int.from_bytes(data[at + 2 : start])
    return start, start + size


async def _fetch(driver: Driver, url: str, timeout: float) -> bytes:
    """This connection is not verified, so it carries no token."""
    unverified = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    unverified.check_hostname, unverified.verify_mode = False, ssl.CERT_NONE
    connection = await Connection.open(driver, url, unverified, timeout, CA_BYTES_MAX)
    try:
        message = Endpoint(url, {"accept-encoding": "identity"}).message(Request("GET", "/v1/ca"))
        status, _, body = await connection.exchange(message, timeout)
    finally:
        connection.close()
    if status >= 500:
        raise Broken(f"it answers with the status {status}")
    return ssl.PEM_cert_to_DER_cert(body.decode())
