"""Hides the lab's packages inside a sandbox process. It imports only the standard library.

The existing finders are filtered, and ``sys.path`` and ``sys.meta_path`` keep their entries,
because ``multiprocessing`` and the import hooks of libraries depend on them.
"""

from __future__ import annotations

import pkgutil
import site
import sys
from collections.abc import Collection, Iterator
from contextlib import suppress
from importlib.machinery import BuiltinImporter, FrozenImporter, PathFinder
from itertools import takewhile
from pathlib import Path
from typing import Any


class ImportFilter:
    """Leaves only these top-level modules and distributions visible in the lab's environment."""

    def __init__(self, modules: Collection[str], distributions: Collection[str]) -> None:
        self._modules = modules
        self._distributions = distributions
        self._initial_path = set(sys.path)
        # The code, the layers and the standard library precede the installed packages. An editable
        # installation can list one of their folders again.
        sites = {*site.getsitepackages(), site.getusersitepackages()}
        own_path = takewhile(lambda entry: entry not in sites, sys.path)
        self._lab_path = self._initial_path.difference(own_path)

    def install(self) -> None:
        """Filters the lab's folders, the finders of editable installations, and the metadata."""
        for finder in (*map(pkgutil.get_importer, self._lab_path), *sys.meta_path):
            if finder not in (BuiltinImporter, FrozenImporter, PathFinder):
                with suppress(AttributeError):  # The finder is missing or cannot be changed.
                    self._filter_modules(finder)
        if hasattr(PathFinder, "find_distributions"):  # The importlib_metadata package deletes it.
            self._filter_distributions(PathFinder)

    def _has_added_folder(self) -> bool:
        """Whether the function has extended ``sys.path``. If so, no package is hidden, because on
        AWS an added folder such as ``/mnt/efs`` can contain any package."""
        return not self._initial_path.issuperset(sys.path)

    def _filter_modules(self, finder: Any) -> None:
        find = finder.find_spec

        def find_spec(fullname: str, *args: Any, **kwargs: Any) -> Any:
            is_visible = fullname.partition(".")[0] in self._modules or self._has_added_folder()
            return find(fullname, *args, **kwargs) if is_visible else None

        finder.find_spec = find_spec

    def _filter_distributions(self, finder: Any) -> None:
        """Hides a package's metadata, so that no library tries to load it as a plugin."""
        find, lab_folders = finder.find_distributions, set(map(Path, self._lab_path))

        def find_distributions(*args: Any, **kwargs: Any) -> Iterator[Any]:
            for distribution in find(*args, **kwargs):
                if (
                    self._has_added_folder()
                    or distribution.locate_file("") not in lab_folders
                    or distribution.name in self._distributions
                ):
                    yield distribution

        finder.find_distributions = find_distributions
