-- Takes pairs of a database and a key, and returns the waiting items of each, or -1. For the key `*CURSOR`,
-- it returns the next cursor and the streams that one step of a scan has found. It only reads.
local function field(record, name)
  for index = 1, #record, 2 do
    if record[index] == name then return record[index + 1] end
  end
end

-- Redis keeps a group for ever, so one that nobody has read for a day is abandoned.
local function is_read(key, group)
  for _, consumer in ipairs(redis.call("XINFO", "CONSUMERS", key, field(group, "name"))) do
    if field(consumer, "idle") < 86400000 then return true end
  end
end

local function lag(key)
  local most = -1
  for _, group in ipairs(redis.pcall("XINFO", "GROUPS", key)) do
    local own = field(group, "lag")
    if own and own > most and is_read(key, group) then most = own end
  end
  return most
end

local function streams(cursor)
  local step, words = redis.pcall("SCAN", cursor, "COUNT", 500, "TYPE", "stream"), {}
  for _, key in ipairs(step[2] or {}) do
    if #key <= 100 and #words < 32 and key:find("^[%w_:.{}-]+$") then words[#words + 1] = key end
  end
  return (step[1] or "0") .. " " .. table.concat(words, " ")
end

local found = {}
for at = 1, #ARGV, 2 do
  local key, items = ARGV[at + 1], -1
  local selected = ARGV[at] == "0" and at == 1 or redis.pcall("SELECT", ARGV[at]).ok
  local length = selected and redis.pcall("LLEN", key)
  if selected and key:sub(1, 1) == "*" then
    items = streams(key:sub(2))
  elseif selected and type(length) ~= "number" then
    items = lag(key)
  elseif type(length) == "number" then
    items = length
    -- Celery has a further list for each priority.
    for _, priority in ipairs({ 3, 6, 9 }) do
      local more = redis.pcall("LLEN", key .. string.char(6, 22) .. priority)
      if type(more) == "number" then items = items + more end
    end
    -- The messages that its workers have prefetched are in one hash for all queues, of which this takes a sample.
    local held = redis.pcall("HLEN", "unacked")
    if type(held) == "number" and held > 0 then
      local sample, own, suffix = redis.call("HSCAN", "unacked", 0, "COUNT", 200)[2], 0, [["]] .. key .. [=["]]=]
      for index = 2, #sample, 2 do
        local message = sample[index]
        -- A task with a countdown is not due yet.
        if message:sub(-#suffix) == suffix and not message:find([["eta": "]], 1, true) then own = own + 1 end
      end
      if #sample > 0 then items = items + math.floor(held * own * 2 / #sample + 0.5) end
    end
  end
  found[#found + 1] = items
end
return found
