"""Tests of the parts of the runner that need no machines."""

import unittest
from pathlib import Path

import output
import page

DOCS = Path(__file__).resolve().parents[2] / "docs"

PAGE = """\
1. Write the file:

   <!-- prepare: save /etc/k0s/k0s.yaml -->
   ```yaml
   spec:
     api: {}
   ```

<!-- test: on controller-1 controller-2, repeat -->
```console
$ k0s status \\
    -o json
{}
$ sqlite3 state.db 'DROP TABLE a;
$ not a command'
$ cat <<EOF
it's text
EOF
it's text
```

<!-- not tested: it needs a registry -->
```console
$ podman push image
```
"""


class Pages(unittest.TestCase):
    def test_a_page_is_read_as_steps(self):
        preparation, block = page.steps(PAGE)
        self.assertEqual((preparation.code, preparation.block), ("save /etc/k0s/k0s.yaml", "spec:\n  api: {}\n"))
        self.assertEqual(block.options, page.Options(["controller-1", "controller-2"], {"repeat"}))
        self.assertEqual(
            [(command.line, command.text.count("\n"), command.output) for command in block.commands],
            [(11, 1, ["{}"]), (14, 1, []), (16, 2, ["it's text"])],
        )

    def test_mistakes_in_comments_are_refused(self):
        for old, new in [
            ("repeat", "repaet"),
            ("not tested: it needs a registry", "not tested"),
            ("repeat -->", "repeat -->\nA paragraph."),
            ("$ podman", "podman"),
        ]:
            with self.subTest(new), self.assertRaises(page.PageError):
                page.steps(PAGE.replace(old, new))

    def test_every_task_page_can_be_read(self):
        for file in [DOCS / "start.md", *(DOCS / "operating").glob("*.md")]:
            with self.subTest(file.name):
                page.steps(file.read_text())


class Output(unittest.TestCase):
    def test_values_that_differ_between_runs_are_ignored(self):
        for shown, printed in [
            ("web-66c8974b9b-npxsp   1/1   Running   3s", "web-5d4f7b8c9-x2k4q 1/1 Running 2m10s"),
            ("saved 1.2 MiB at 2026-12-30T20:29:06Z", "saved 900 KiB at 2027-01-02T03:04:05Z"),
            ("member 8e9e05c52164694d, revision 519", "member 1234567890123456, revision 1,204"),
            ("first\n...\nlast", "first\nsecond\nthird\nlast"),
            ("first\n...", "first"),
            ("token: H4s…", "token: H4sIAAAA"),
        ]:
            with self.subTest(shown):
                self.assertTrue(output.matches(shown, printed))

    def test_other_differences_count(self):
        for shown, printed in [
            ("", "a warning"),
            ("Ready: true\n...", "Ready: false\nRole: worker"),
            ("1/1 Running", "0/1 Running"),
            ("12 passed, 0 failed", "11 passed, 1 failed"),
            ("https://192.0.2.11:2380", "https://192.0.2.12:2380"),
            ("v1.37.4+k0s.103", "v1.37.4+k0s.102"),
            ("a ... b ... c", "a c b"),
            ("5... 4...", "5 and 4"),
        ]:
            with self.subTest(shown):
                self.assertFalse(output.matches(shown, printed))

    def test_lines_can_come_in_any_order(self):
        self.assertTrue(output.matches_in_any_order("a\nb", "b\na"))
        self.assertTrue(output.matches_in_any_order("a\n...", "b\na"))
        self.assertFalse(output.matches_in_any_order("a\nb", "b\na\nc"))
        self.assertFalse(output.matches_in_any_order("a\na", "a\nb"))

    def test_only_the_visible_text_of_a_terminal_counts(self):
        self.assertEqual(output.on_screen("1%\r\x1b[Kdone\r\n\x1b[32mok\x1b[0m\r\nerased\r\x1b[2K"), "done\nok")
