-- The script of wrk for serving_load.py. Its arguments: the body, the seconds, the connections, and a file that gets
-- each distinct response.
--
-- wrk would drop the requests in progress when its time is up. That undercounts slow streams, and leaves work for the
-- next measurement. So each connection stops sending instead, and the last one interrupts wrk.

local ffi = require("ffi")
ffi.cdef("int clock_gettime(int, long *); int getpid(void); int kill(int, int);")
local CLOCK_MONOTONIC, SIGINT, FOREVER = 1, 2, 1e7
local time, seen, only, seconds, sending, responses, started = ffi.new("long[2]"), {}

local function now()
  ffi.C.clock_gettime(CLOCK_MONOTONIC, time)
  return tonumber(time[0]) + tonumber(time[1]) / 1e9
end

function setup(thread) only = thread end

function init(arguments)
  wrk.method, wrk.body, wrk.headers["Content-Type"] = "POST", arguments[1], "application/json"
  seconds, sending, responses = tonumber(arguments[2]), tonumber(arguments[3]), io.open(arguments[4], "w")
end

function delay()
  started = started or now()
  if now() < started + seconds then return 0 end
  sending = sending - 1
  if sending == 0 then
    elapsed = now() - started
    wrk.thread:stop()
    ffi.C.kill(ffi.C.getpid(), SIGINT)
  end
  return FOREVER
end

function response(status, headers, body)
  if not seen[body] then
    seen[body] = true
    responses:write(body, "\0")
    responses:flush()
  end
end

function done(summary, latency)
  local e = summary.errors
  local errors = e.connect + e.read + e.write + e.status + e.timeout
  print(summary.requests, errors, only:get("elapsed") or 0, latency:percentile(99) / 1e6)
end
