"""Keeps secrets and metadata out of the data, which is sent to members."""

import re
import unicodedata
from collections.abc import Iterable
from pathlib import PurePath

PEER_FILES = ("identity.key", "peer.key", "run.spec", "join.json")
PEER_DIRECTORY = "the directory of a p2pdiloco peer, which is never training data"
KEY_FILE = "a key file, which is never training data"
HIDDEN = "a hidden or system file"

_SYSTEM = {"__macosx", "__pycache__", "thumbs.db", "desktop.ini", "@eadir"}
_KEY_NAME = re.compile(r".*\.(key|pem|p12|pfx|ppk)(\.bak|\.old|~)?|id_(rsa|dsa|ecdsa|ed25519)")
_PEM_KEY = re.compile(r"-----BEGIN [A-Z ]*PRIVATE KEY( BLOCK)?-----\s+[\w+/-]{4}")
_SPEC_NAME = re.compile(r"""(?:[ \t]*+(?:#.*+|\w++ *=.*+)?\n){0,200}?[ \t]*name *= *["']""")
_SPEC_TABLE = re.compile(r"^[ \t]*+\[(data|model|inner|sync|rl)\]|^data\.\w+ *=", re.MULTILINE)
_METADATA = re.compile(
    r"((.*[-_.])?licen[cs]e|license-\w+)"
    r"|(readme([-_.][a-z]{2})?|licen[cs]e|copying|notice|citation|changelog|dataset_card)"
    r"(\.(md|txt|rst|cff|bib))?"
    r"|(dataset_infos?|dataset_dict|dataset-metadata|state)\.json|cache-\w+\.arrow|\w+\dsums(\.txt)?"
)
_DESCRIPTION = re.compile(
    r"(read ?me|meta(data)?|manifest|settings|config|about|info|notes|legend)(\..*)?"
)
TABLE_ENDINGS = {".json", ".jsonl", ".ndjson", ".csv", ".tsv", ".parquet", ".arrow", ".zip"}
IMAGE_ENDINGS = {
    *(".jpg", ".jpeg", ".jfif", ".png", ".webp", ".avif", ".tif", ".tiff", ".bmp", ".gif"),
    *(".ppm", ".pgm", ".jp2", ".heic", ".heif"),
}


_QUALIFIER = (
    r"(my|our|all|new|old|copy|of|backup|bak|export|list|local|dev|prod|production|staging|app|db"
    r"|admin|root|user|wifi|bot|aws|gcp|azure|google|github|hf|huggingface|openai|wandb|\d+)"
)
"""The words that say whose secret it is, or which copy."""

_SECRET_WORDS = (
    r"passwords|passwd|credentials|creds|logins|kubeconfig|service ?account( key)?"
    r"|(api|access|secret|private|ssh|licen[cs]e) ?keys?|(api|access|auth|refresh) ?tokens?"
    r"|(recovery|backup) codes|seed phrase|client secrets?( \d.*)?"
    r"|passw(ö|oe)rter|contraseñas|mots de passe|senhas|wachtwoorden|пароли|密码|パスワード"
)
"""The words that mean a secret at the end of any name."""


def _secret_name(words: str) -> re.Pattern[str]:
    """Matches a name that ends in `_SECRET_WORDS`, or has only `words` and qualifiers."""
    ending = r"(txt|csv|jsonl?|ya?ml|tar)"
    return re.compile(
        rf"((.* )?({_SECRET_WORDS})|({_QUALIFIER} )*({words}))( {_QUALIFIER}| {ending})*"
    )


_SECRET_FOLDER = _secret_name("secrets")
"""A class of pictures may well be called `keys`, `password` or `secret`."""
_SECRET_FILE = _secret_name("secrets?|password|credential")
_SECRET_SETTINGS_FILE = _secret_name("secrets?|password|pwd?s?|credential|token|keys?|cookies")
_SETTINGS_ENDINGS = ("", "txt", "json", "yaml", "yml", "toml", "ini", "cfg", "conf")
_SECRET_ENDINGS = ("env", "kdbx", "jks", "keystore", "ovpn", "tfvars", "tfstate", "netrc", "pgpass")


def is_hidden(name: str) -> bool:
    """Returns whether the name is that of a hidden, backup or system file."""
    return name.startswith((".", "~$")) or name.endswith("~") or name.lower() in _SYSTEM


def private_name(name: str) -> str | None:
    """Returns why a file of this name is never read, or None."""
    if _KEY_NAME.fullmatch(name.lower()):
        return KEY_FILE
    return f"part of {PEER_DIRECTORY}" if name in PEER_FILES else None


def private_text(head: str) -> str | None:
    """Returns why a text file that begins with `head` is never read, or None."""
    if _PEM_KEY.search(head):
        return KEY_FILE
    if _SPEC_NAME.match(head) and _SPEC_TABLE.search(head):
        return "a run spec, which is never training data"
    return None


def describes_data(name: str) -> bool:
    """Returns whether a table or sheet is named like one that is about the data."""
    return bool(_DESCRIPTION.fullmatch(name.strip().lower()))


def metadata_names(names: Iterable[str]) -> dict[str, str]:
    """Returns the names in a folder that only describe the data, each with the reason to skip it.

    A README counts as data only in a folder of Markdown files without tables.
    """
    names = set(names)
    found = {name for name in names if _METADATA.fullmatch(name.lower())}
    endings = {ending for name in names - found for ending in PurePath(name.lower()).suffixes}
    if ".md" in endings and not endings & TABLE_ENDINGS:
        found = {name for name in found if not name.lower().startswith("readme")}
    return dict.fromkeys(found, "a description of the data; name the file itself to train on it")


def is_named_like_secret(name: str, *, is_folder: bool = False) -> bool:
    """Returns whether the name of a file or folder says that it holds passwords, keys or tokens.

    It must not merely mention one: `aws_credentials.json` and `secrets.prod.yaml` count, and
    `secret_garden.txt`, `reset-password.md` and `tokens.jsonl` do not. No content is read.
    """
    if is_folder:
        return bool(_SECRET_FOLDER.fullmatch(_words(name)))
    stem, dot, ending = name.lower().rpartition(".")
    if not dot:
        stem, ending = ending, ""
    if ending in _SECRET_ENDINGS or stem == ".env":
        return True
    pattern = _SECRET_SETTINGS_FILE if ending in _SETTINGS_ENDINGS else _SECRET_FILE
    return bool(pattern.fullmatch(_words(stem)))


def _words(name: str) -> str:
    """Returns the words and numbers of a name, in lower case and with one blank between them."""
    return " ".join(re.findall(r"[^\W\d_]+|\d+", unicodedata.normalize("NFC", name).lower()))
