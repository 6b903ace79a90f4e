-- Runs a lock script, which the loader supplies as the module `script`, and adds the master's time to its reply. Nodes order their leases
-- by that time.
-- KEYS, ARGV: those of the script
-- Returns: an error as it is, or {Unix µs (0 if TIME is denied), the reply}
local reply = require('script')
if type(reply) == 'table' and reply.err then return reply end
local time = redis.pcall('TIME')
return {time.err and 0 or time[1] * 1000000 + time[2], reply or false}
