"""Refuses paths that another user controls. A node has the same rules, which src/node/store/ownership.rs explains."""

import os
import shlex
import stat
from contextlib import suppress
from pathlib import Path

LINKS_MAX = 40


def check_path(path: Path) -> Path:
    """Checks the parts of an absolute path that exist, and the targets of its links. Returns it without links."""
    trusted, is_shared, links = {0, os.geteuid()}, False, 0
    at, rest = Path(), list(path.parts)
    while rest and links <= LINKS_MAX and os.path.lexists(at := at / rest.pop(0)):
        if (file := at.lstat()).st_uid not in trusted and is_shared:
            raise _foreign(at, file)
        trusted.add(file.st_uid)
        if stat.S_ISLNK(file.st_mode):
            at, rest, links = at.parent, [*at.readlink().parts, *rest], links + 1
        elif stat.S_ISDIR(file.st_mode):
            if file.st_mode & 0o1002 == 0o002 and not (file.st_uid == 0 and at.is_mount()):
                advice = f"run `chmod o-w {shlex.quote(str(at))}`"
                raise PermissionError(f"every user can replace the files in {at}: {advice}")
            is_shared |= bool(file.st_mode & 0o022)
    if path.is_symlink() and (file := path.lstat()).st_uid not in (0, os.geteuid()):
        raise _foreign(path, file)
    return Path(os.path.normpath(at.joinpath(*rest)))


def secure(directory: Path) -> None:
    """Makes sure that no other user has put a file into this directory, or can do so later."""
    check_path(directory)
    if (file := directory.stat()).st_uid not in (trusted := (0, os.geteuid())):
        raise _foreign(directory, file)
    if file.st_mode & 0o1002 == 0o1002:
        raise PermissionError(f"all users share {directory}: choose a new directory inside it")
    if file.st_uid == os.geteuid() and file.st_mode & 0o022 == 0o020:
        directory.chmod(file.st_mode & 0o7757)
    for path in directory.iterdir():
        with suppress(FileNotFoundError):
            if (file := path.lstat()).st_uid not in trusted:
                raise _foreign(path, file)


def _foreign(path: Path, file: os.stat_result) -> PermissionError:
    return PermissionError(f"{path} belongs to the user with the id {file.st_uid}: choose a path of your own")
