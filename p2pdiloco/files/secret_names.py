"""Tells the names of files and folders that hold secrets. No content is read.

A name must say that it is a secret, and not merely mention one: `aws_credentials.json` and
`secrets.prod.yaml` do, and `secret_garden.txt`, `reset-password.md` and `tokens.jsonl` do not.
"""

import re
import unicodedata

_QUALIFIER = (
    r"(my|our|all|new|old|copy|of|backup|bak|export|list|local|dev|prod|production|staging|app|db"
    r"|admin|root|user|wifi|bot|aws|gcp|azure|google|github|hf|huggingface|openai|wandb|\d+)"
)
"""The words that say whose secret it is, or which copy."""

_ALWAYS = (
    r"passwords|passwd|credentials|creds|logins|kubeconfig|service ?account( key)?"
    r"|(api|access|secret|private|ssh|licen[cs]e) ?keys?|(api|access|auth|refresh) ?tokens?"
    r"|(recovery|backup) codes|seed phrase|client secrets?( \d.*)?"
    r"|passw(ö|oe)rter|contraseñas|mots de passe|senhas|wachtwoorden|пароли|密码|パスワード"
)
"""The words that mean a secret at the end of any name."""


def _named(words: str) -> re.Pattern[str]:
    """Matches the words of a name that ends in `_ALWAYS`, or has only `words` and qualifiers."""
    ending = r"(txt|csv|jsonl?|ya?ml|tar)"
    return re.compile(rf"((.* )?({_ALWAYS})|({_QUALIFIER} )*({words}))( {_QUALIFIER}| {ending})*")


_FOLDER = _named("secrets")
"""A class of pictures may well be called `keys`, `password` or `secret`."""
_FILE = _named("secrets?|password|credential")
_SETTINGS_FILE = _named("secrets?|password|pwd?s?|credential|token|keys?|cookies")
_SETTINGS_ENDINGS = ("", "txt", "json", "yaml", "yml", "toml", "ini", "cfg", "conf")
_SECRET_ENDINGS = ("env", "kdbx", "jks", "keystore", "ovpn", "tfvars", "tfstate", "netrc", "pgpass")


def is_named_like_secret(name: str, *, is_folder: bool = False) -> bool:
    """Returns whether the name of a file or folder says that it holds passwords, keys or tokens."""
    if is_folder:
        return bool(_FOLDER.fullmatch(_words(name)))
    stem, dot, ending = name.lower().rpartition(".")
    if not dot:
        stem, ending = ending, ""
    if ending in _SECRET_ENDINGS or stem == ".env":
        return True
    pattern = _SETTINGS_FILE if ending in _SETTINGS_ENDINGS else _FILE
    return bool(pattern.fullmatch(_words(stem)))


def _words(name: str) -> str:
    """Returns the words and numbers of a name, in lower case and with one blank between them."""
    return " ".join(re.findall(r"[^\W\d_]+|\d+", unicodedata.normalize("NFC", name).lower()))
