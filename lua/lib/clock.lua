-- The upstream's time. Where scripts may not run TIME, the node sends its estimate of it in Unix µs, and otherwise ''.

-- Returns the time in Unix µs, and as TIME returns it.
local function read(estimate)
  local time = estimate == '' and redis.call('TIME') or {estimate:sub(1, -7), estimate:sub(-6)}
  return time[1] * 1000000 + time[2], time
end

return {read = read}
