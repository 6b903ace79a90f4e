"""Runs check_versions.py on a copy of the files that it reads, with one of them changed."""

import shutil
import tempfile
import unittest
from pathlib import Path

from check_versions import DECLARATIONS, ROOT, cargo_version, find_problems

FILES = sorted({name for name, _ in DECLARATIONS})


class Versions(unittest.TestCase):
    def setUp(self) -> None:
        self.root = Path(tempfile.mkdtemp())
        self.addCleanup(shutil.rmtree, self.root)
        for name in ["Cargo.toml", *FILES]:
            (self.root / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, self.root / name)
        self.version = cargo_version(self.root)

    def replace(self, name: str, old: str, new: str) -> None:
        file = self.root / name
        file.write_text(file.read_text(encoding="utf-8").replace(old, new, 1), encoding="utf-8")

    def reported_files(self) -> list[str]:
        return sorted({problem.partition(":")[0] for problem in find_problems(self.root, None)})

    def test_a_new_version_in_cargo_alone_reports_every_other_file(self) -> None:
        self.replace("Cargo.toml", self.version, "99.0.0")
        self.assertEqual(self.reported_files(), FILES)

    def test_the_changelog_must_begin_with_the_version(self) -> None:
        self.replace("CHANGELOG.md", "\n## ", "\n## Unreleased\n\n## ")
        self.assertEqual(self.reported_files(), ["CHANGELOG.md"])

    def test_a_file_that_no_longer_names_a_version_is_reported(self) -> None:
        self.replace("README.md", "This is version", "This is release")
        self.assertEqual(self.reported_files(), ["README.md"])

    def test_a_command_with_an_old_file_name_is_reported(self) -> None:
        (self.root / "clients/python/README.md").write_text("pip install lockgate-0.0.1-py3-none-any.whl\n")
        self.assertEqual(self.reported_files(), ["clients/python/README.md"])

    def test_the_tag_must_be_v_and_the_version(self) -> None:
        self.assertEqual(list(find_problems(self.root, f"v{self.version}")), [])
        for tag in [self.version, "v99.0.0", ""]:
            self.assertEqual(len(list(find_problems(self.root, tag))), 1, tag)


if __name__ == "__main__":
    unittest.main()
