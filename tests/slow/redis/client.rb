# redis-rb against the port that is named.
require "redis"

r = Redis.new(host: "127.0.0.1", port: ARGV[0].to_i, timeout: 60)
found = [
  r.set("rb:a", "1", nx: true, px: 6_000_000),
  r.set("rb:a", "2", nx: true),
  r.multi { |t| t.incr("rb:a"); t.append("rb:b", "x") },
  r.pipelined { |p| p.set("rb:c", "3"); p.get("rb:c"); p.del("rb:c") },
  r.scan_each(match: "rb:*", count: 1).to_a,
]
abort found.inspect unless found == [true, false, [2, 1], ["OK", "3", 1], ["rb:a", "rb:b"]]
