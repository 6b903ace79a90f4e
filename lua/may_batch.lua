-- Whether this connection's user may name any key in a script. The upstream refuses a script as a whole for one forbidden key, so
-- only such a user's calls are batched. Asking leaves no entry in the upstream's ACL LOG; servers before 7.0 cannot be asked.
-- KEYS: none   ARGV: none   Returns: 1 or 0.
return redis.acl_check_cmd and redis.acl_check_cmd('EVALSHA', '', '2', '', '\255any key') and 1 or 0
