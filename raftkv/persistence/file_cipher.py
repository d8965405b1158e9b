"""Encrypts the payloads in one file with AES-256-GCM, under a key that is derived for this file.

The header of an encrypted file has a *label*: the id of the master key, the salt of the file, and a value that only the
right master key produces. The checksum of the header covers it. So a missing or wrong key is detected before any
payload is read, and a payload that cannot be decrypted afterwards is damaged.
"""

import hashlib
import struct
from collections.abc import Callable, Iterable
from itertools import count
from typing import Final, NoReturn

from raftkv.errors import InvariantViolation, KeyUnavailable
from raftkv.persistence.key_file import KEY_BYTES, MAX_ID_BYTES, NO_KEY, MasterKeys

SALT_BYTES: Final = 16
_CHECK_BYTES: Final = 16
_LABEL: Final = struct.Struct(f"{MAX_ID_BYTES}s{SALT_BYTES}s{_CHECK_BYTES}s")
LABEL_BYTES: Final = _LABEL.size
_COUNTER_BYTES: Final = 11
_COUNTER_MASK: Final = 256**_COUNTER_BYTES - 1
# The last byte of a payload may be alone in its sector. If it had only one bit set, the loss of that sector in a crash
# would look like a flipped bit.
_NONCE_END: Final = b"\xff"
_NONCE_BYTES: Final = _COUNTER_BYTES + len(_NONCE_END)
SEAL_BYTES: Final = 16 + _NONCE_BYTES  #: added to each payload: tag and nonce
_NONCE: Final = slice(-_NONCE_BYTES, None)
_BEFORE_NONCE: Final = slice(-_NONCE_BYTES)

Lookup = Callable[[bytes], bytes | None]  #: returns the payload for a context, or ``None``


class FileCipher:
    """The cipher of one file. This class is that of unencrypted files.

    :ivar label: for the header of the file; empty if it is not encrypted.
    :ivar added_bytes: how much longer :meth:`seal` makes a payload.
    """

    key_id = NO_KEY
    label = b""
    added_bytes = 0

    def seal(self, payload: bytes, context: bytes) -> bytes:
        """Return a payload as it is stored.

        :param context: identifies its place in the file; it cannot be read with another one.
        """
        return b"".join(self.seal_in_parts(payload, context)) if self.label else payload

    def seal_in_parts(self, payload: bytes, context: bytes) -> tuple[bytes, bytes]:
        """Return a payload as it is stored, with its final nonce apart: a large copy costs more than the encryption."""
        return payload, b""

    def unseal(self, stored: bytes, context: bytes) -> bytes | None:
        """Return the payload; ``None`` if it was changed or moved."""
        return stored

    def unsealing(self, stored: Lookup, refuse: Callable[[], NoReturn]) -> Lookup:
        """Return a function that looks a payload up and unseals it, in less time than two calls take.

        :param refuse: called if the payload was changed or moved.
        """
        return stored


class _GcmCipher(FileCipher):
    added_bytes = SEAL_BYTES

    def __init__(self, key_id: str, master_key: bytes, salt: bytes, random_bytes: Callable[[int], bytes]) -> None:
        # Imported here, which saves a node without encryption and TLS 6 MiB.
        from cryptography.exceptions import InvalidTag
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM

        self._invalid_tag = InvalidTag
        derived = hashlib.blake2b(salt, key=master_key, person=b"raftkv file key").digest()
        self.key_id = key_id
        self.label = _LABEL.pack(key_id.encode(), salt, derived[-_CHECK_BYTES:])
        self._aes = AESGCM(derived[:KEY_BYTES])
        self._random_bytes = random_bytes
        self._counter: count[int] | None = None

    def seal_in_parts(self, payload: bytes, context: bytes) -> tuple[bytes, bytes]:
        if self._counter is None:
            # Not the offset or the index: after a crash, other payloads are written with the same ones.
            self._counter = count(int.from_bytes(self._random_bytes(_COUNTER_BYTES)))
        nonce = (next(self._counter) & _COUNTER_MASK).to_bytes(_COUNTER_BYTES) + _NONCE_END
        return self._aes.encrypt(nonce, payload, context), nonce

    def unseal(self, stored: bytes, context: bytes) -> bytes | None:
        if len(stored) < SEAL_BYTES:
            return None
        try:
            return self._aes.decrypt(stored[_NONCE], stored[_BEFORE_NONCE], context)
        except self._invalid_tag:
            return None

    def unsealing(self, stored: Lookup, refuse: Callable[[], NoReturn]) -> Lookup:
        decrypt, errors = self._aes.decrypt, (self._invalid_tag, ValueError)  # the latter if it is shorter than a nonce

        def get(context: bytes) -> bytes | None:
            sealed = stored(context)
            try:
                return None if sealed is None else decrypt(sealed[_NONCE], sealed[_BEFORE_NONCE], context)
            except errors:
                refuse()

        return get


def key_id_of(label: bytes) -> str:
    """Return the id of the key in a label; ``NO_KEY`` for an empty one."""
    return label[:MAX_ID_BYTES].rstrip(b"\0").decode("latin-1").encode("unicode_escape").decode() or NO_KEY


def no_random_bytes(length: int) -> bytes:
    """Stand in for the random bytes of a keyring that encrypts nothing."""
    raise InvariantViolation("a keyring without random bytes cannot encrypt")


class Keyring:
    """Creates the ciphers of files from the master keys.

    The log and the snapshots report which keys their folders need. Only the keyring of a running node keeps track of
    that: :class:`~raftkv.persistence.node_keyring.NodeKeyring`.

    :param random_bytes: returns so many unpredictable bytes; not needed for reading.
    :ivar lacks_key: whether a received snapshot could not be decrypted with the present keys.
    :ivar postponed_key: the id of a key that the log could not change to, for lack of space; else empty.
    :ivar postponed_table_key: the same for the table of a storage engine.
    """

    def __init__(self, keys: MasterKeys | None = None, random_bytes: Callable[[int], bytes] = no_random_bytes) -> None:
        self.keys = keys or MasterKeys()
        self.lacks_key = False
        self.postponed_key = self.postponed_table_key = ""
        self._random_bytes = random_bytes

    @property
    def is_delayed(self) -> bool:
        """Whether the log or the engine lacks the space to change to the active key."""
        return self.keys.active in (self.postponed_key, self.postponed_table_key)

    def detached(self) -> Keyring:
        """Return a keyring that keeps the present keys after a reload."""
        return Keyring(self.keys, self._random_bytes)

    def new_cipher(self, key_id: str | None = None, salt: bytes = b"") -> FileCipher:
        """Return the cipher for a new file.

        :param key_id: of a known key; by default, of the active one.
        :param salt: by default, a random one.
        """
        keys = self.keys
        key_id = key_id or keys.active
        if key_id == NO_KEY:
            return PLAIN
        return _GcmCipher(key_id, keys.by_id[key_id], salt or self._random_bytes(SALT_BYTES), self._random_bytes)

    def cipher_of(self, label: bytes, path: str) -> FileCipher:
        """Return the cipher of an existing file.

        :raises raftkv.errors.KeyUnavailable: its key is missing or wrong.
        """
        if not label:
            return PLAIN
        keys, key_id = self.keys, key_id_of(label)
        if key_id in keys.by_id:
            cipher = _GcmCipher(key_id, keys.by_id[key_id], _LABEL.unpack(label)[1], self._random_bytes)
            if cipher.label == label:
                return cipher
            problem = f"but {keys.path} has a different key with this ID"
        elif keys.path:
            problem = f"which is not in {keys.path}"
        else:
            problem = "but no key file is given (encryption.keyFile, or --key-file of a command)"
        raise KeyUnavailable(f"{path} is encrypted with the key {key_id}, {problem}")

    @property
    def tracks_files(self) -> bool:
        """Whether it is worth reading files for :meth:`report`."""
        return False

    @property
    def is_rotating(self) -> bool:
        """Whether files with other keys than the active one are known."""
        return False

    def hold(self, folder: str, key_id: str | None = None) -> str:
        """Note that a folder gets a file with a key, by default the active one, and return its id. Blocks."""
        return key_id or self.keys.active

    def report(self, folder: str, key_ids: Iterable[str]) -> None:
        """Note the keys of all files in a folder. Blocks."""


PLAIN: Final = FileCipher()
NO_KEYS: Final = Keyring()
