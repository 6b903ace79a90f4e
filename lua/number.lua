-- Raises a counter, and returns its new number.
-- KEYS: fence counter
-- ARGV: the terms of lib/number.lua
return require('lib.number').take(KEYS[1], ARGV[1])
