"""The Lua scripts that give one partition of Valkey the transactions of the `RequestStore` port.

A key is a hash of its value, revisions and lease, with an expiry. A sorted set indexes the keys of one kind in a
partition; a key's name is the name of its index followed by its member. Revisions are the server's time in
microseconds, so one that a failover has lost is not given out again.
"""

_PRELUDE = """
-- While a Cluster moves this slot, a key on the other server would look absent. A command with several keys, of which
-- one is missing, fails during that time, and so ends the script before it has read or written anything.
redis.call('EXISTS', KEYS[1], KEYS[1] .. ' ')

local function expire(index, member, ttl)
  redis.call('PEXPIRE', index .. member, ttl)
  if redis.call('PTTL', index) < tonumber(ttl) then redis.call('PEXPIRE', index, ttl) end
end
"""

# ARGV[1] is JSON: the comparisons, and the operations of both branches. They refer to KEYS and ARGV by position.
# Returns whether the comparisons held, and each operation's result.
TRANSACTION = (
    _PRELUDE
    + """
local function list(index, op)
  if not op.prefix then return redis.call('EXISTS', index .. op.member) == 1 and {op.member} or {} end
  local members = {}
  local from = '[' .. op.member
  while true do
    local page = redis.call('ZRANGEBYLEX', index, from, '(' .. op.member .. '\\255', 'LIMIT', 0, 256)
    for _, member in ipairs(page) do
      if redis.call('EXISTS', index .. member) == 1 then
        table.insert(members, member)
        if #members == op.limit then return members end
      end
    end
    if #page < 256 then return members end
    from = '(' .. page[256]
  end
end

local function holds(compare)
  local actual = redis.call('HGET', KEYS[compare.index] .. compare.member, compare.target)
  local operand = ARGV[compare.operand]
  if compare.target ~= 'value' then
    actual = tonumber(actual or 0)
    operand = tonumber(operand)
  elseif not actual then
    return false
  end
  if compare.relation == '<' then return actual < operand end
  if compare.relation == '>' then return actual > operand end
  return (actual == operand) == (compare.relation == '=')
end

local run = {}

function run.get(index, op)
  local found = {}
  for number, member in ipairs(list(index, op)) do
    local name = index .. member
    found[number] = {name, redis.call('HMGET', name, 'value', 'create_revision', 'mod_revision', 'version', 'lease')}
  end
  return found
end

function run.delete(index, op)
  local members = list(index, op)
  for _, member in ipairs(members) do
    redis.call('DEL', index .. member)
    redis.call('ZREM', index, member)
  end
  return #members
end

function run.put(index, op)
  local name = index .. op.member
  local old = redis.call('HMGET', name, 'create_revision', 'mod_revision', 'version', 'lease')
  if not op.lease and not old[1] then return 0 end
  local time = redis.call('TIME')
  local revision = string.format('%.0f', math.max(time[1] * 1000000 + time[2], (old[2] or 0) + 1))
  redis.call('HSET', name, 'value', ARGV[op.value], 'create_revision', old[1] or revision, 'mod_revision', revision,
    'version', (old[3] or 0) + 1, 'lease', op.lease or old[4])
  if not old[1] then
    -- An index outlives its keys. Checking three members for each new one bounds the share of expired ones.
    for _, member in ipairs(redis.call('ZRANDMEMBER', index, 3)) do
      if redis.call('EXISTS', index .. member) == 0 then redis.call('ZREM', index, member) end
    end
  end
  redis.call('ZADD', index, 0, op.member)
  if op.lease then expire(index, op.member, op.ttl) end
  return revision
end

local compares, success, failure = unpack(cjson.decode(ARGV[1]))
local succeeded = true
for _, compare in ipairs(compares) do succeeded = succeeded and holds(compare) end
local results = {}
for number, op in ipairs(succeeded and success or failure) do results[number] = run[op.name](KEYS[op.index], op) end
return {succeeded and 1 or 0, results}
"""
)

# KEYS: an index. ARGV: a member, a lease and milliseconds. Sets the key's expiry, if it is still on that lease.
RENEW = (
    _PRELUDE
    + """
if redis.call('HGET', KEYS[1] .. ARGV[1], 'lease') ~= ARGV[2] then return 0 end
expire(KEYS[1], ARGV[1], ARGV[3])
return 1
"""
)

# KEYS: a lease, which is the set of its keys and of an empty string, because a set cannot be empty. ARGV: milliseconds.
GRANT = "redis.call('SADD', KEYS[1], '') return redis.call('PEXPIRE', KEYS[1], ARGV[1])"

# KEYS: a lease. ARGV: keys. A lease that is gone stays gone, so that its holder notices.
ATTACH = "return redis.call('EXISTS', KEYS[1]) == 1 and redis.call('SADD', KEYS[1], unpack(ARGV))"
