"""Tests of the installed client packages."""
