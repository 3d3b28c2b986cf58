"""Check the address at which a run's published files can be read."""

from __future__ import annotations

import re

PUBLIC_URL_FORM = "a URL such as https://HOST/PATH, of up to 200 characters, without a user, a query or a fragment"
PUBLIC_URL_MAX = 200
_URL = re.compile(r"https?://([A-Za-z0-9._-]+|\[[0-9A-Fa-f:.]+\])(:(?P<port>[0-9]{1,5}))?(/[A-Za-z0-9._~%+=,:@-]+)*")


def is_web_url(url: str) -> bool:
    """Return whether a file's name can be appended to this URL after a slash or a dot."""
    match = _URL.fullmatch(url)
    return match is not None and 0 < int(match["port"] or 1) < 65536


def is_public_url(url: str) -> bool:
    return len(url) <= PUBLIC_URL_MAX and is_web_url(url)


def url_of_run(url: str, run: str) -> str:
    """Return the place of one run below a folder or URL that several runs share. The URL's options are kept."""
    base, mark, options = url.partition("?") if "://" in url else (url, "", "")
    return f"{base.rstrip('/')}/{run}{mark}{options}"
