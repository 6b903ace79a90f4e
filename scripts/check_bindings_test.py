#!/usr/bin/env python3
"""Tests check_bindings.py."""

import unittest

from check_bindings import find_tuple_bindings


class TupleBindings(unittest.TestCase):
    def test_a_tuple_that_is_built_to_be_taken_apart_is_found(self) -> None:
        for code in [
            "let (a, b) = (x, y);",
            "let (mut a, (b, c)): (u8, _) =\n    (f(x), g());",
            "let (a, b) = (')', \"(\");",
        ]:
            with self.subTest(code):
                self.assertEqual(list(find_tuple_bindings(f"fn f() {{\n    {code}\n}}")), [2])

    def test_other_patterns_are_allowed(self) -> None:
        for code in [
            "let (a, b) = split(x);",
            "let (a, b) = (x + y).split();",
            "let (Some(a), Some(b)) = (x, y) else { return };",
            "let pair = (x, y);",
            'let text = "\nlet (a, b) = (x, y);";',
        ]:
            with self.subTest(code):
                self.assertEqual(list(find_tuple_bindings(code)), [])


if __name__ == "__main__":
    unittest.main()
