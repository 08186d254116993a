//! The names of Redis's commands. A word that is not listed here never becomes a shape.

use std::sync::LazyLock;

/// How a command is answered.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Timed,
    /// It may wait by design.
    Blocks,
    /// Clients try it on each connection, and older servers reject it.
    Probes,
    /// From its reply on, replies no longer correspond to commands.
    Subscribes,
}

const TIMED: &str = "\
    ACL APPEND ASKING AUTH BF.ADD BF.EXISTS BGREWRITEAOF BGSAVE BITCOUNT BITFIELD BITFIELD_RO \
    BITOP BITPOS CLUSTER COMMAND CONFIG COPY DBSIZE DEBUG DECR DECRBY DEL DISCARD DUMP ECHO EVAL \
    EVALSHA EVALSHA_RO EVAL_RO EXEC EXISTS EXPIRE EXPIREAT EXPIRETIME FAILOVER FCALL FCALL_RO \
    FLUSHALL FLUSHDB FT.AGGREGATE FT.SEARCH FUNCTION GEOADD GEODIST GEOHASH GEOPOS GEORADIUS \
    GEORADIUSBYMEMBER GEORADIUSBYMEMBER_RO GEORADIUS_RO GEOSEARCH GEOSEARCHSTORE GET GETBIT \
    GETDEL GETEX GETRANGE GETSET HDEL HEXISTS HEXPIRE HEXPIREAT HGET HGETALL HGETDEL HGETEX \
    HINCRBY HINCRBYFLOAT HKEYS HLEN HMGET HMSET HPERSIST HPEXPIRE HPTTL HRANDFIELD HSCAN HSET \
    HSETEX HSETNX HSTRLEN HTTL HVALS INCR INCRBY INCRBYFLOAT INFO JSON.DEL JSON.GET JSON.MGET \
    JSON.SET KEYS LASTSAVE LATENCY LCS LINDEX LINSERT LLEN LMOVE LMPOP LPOP LPOS LPUSH LPUSHX \
    LRANGE LREM LSET LTRIM MEMORY MGET MIGRATE MODULE MOVE MSET MSETNX MULTI OBJECT PERSIST \
    PEXPIRE PEXPIREAT PEXPIRETIME PFADD PFCOUNT PFMERGE PING PSETEX PTTL PUBLISH PUBSUB QUIT \
    RANDOMKEY READONLY READWRITE RENAME RENAMENX REPLICAOF RESET RESTORE ROLE RPOP RPOPLPUSH \
    RPUSH RPUSHX SADD SAVE SCAN SCARD SCRIPT SDIFF SDIFFSTORE SELECT SENTINEL SET SETBIT SETEX \
    SETNX SETRANGE SHUTDOWN SINTER SINTERCARD SINTERSTORE SISMEMBER SLAVEOF SLOWLOG SMEMBERS \
    SMISMEMBER SMOVE SORT SORT_RO SPOP SPUBLISH SRANDMEMBER SREM SSCAN STRLEN SUBSTR SUNION \
    SUNIONSTORE SWAPDB TIME TOUCH TS.ADD TS.RANGE TTL TYPE UNLINK UNWATCH WATCH XACK XADD \
    XAUTOCLAIM XCLAIM XDEL XGROUP XINFO XLEN XPENDING XRANGE XREVRANGE XSETID XTRIM ZADD ZCARD \
    ZCOUNT ZDIFF ZDIFFSTORE ZINCRBY ZINTER ZINTERCARD ZINTERSTORE ZLEXCOUNT ZMPOP ZMSCORE \
    ZPOPMAX ZPOPMIN ZRANDMEMBER ZRANGE ZRANGEBYLEX ZRANGEBYSCORE ZRANGESTORE ZRANK ZREM \
    ZREMRANGEBYLEX ZREMRANGEBYRANK ZREMRANGEBYSCORE ZREVRANGE ZREVRANGEBYLEX ZREVRANGEBYSCORE \
    ZREVRANK ZSCAN ZSCORE ZUNION ZUNIONSTORE";
const BLOCKING: &str = "\
    BLMOVE BLMPOP BLPOP BRPOP BRPOPLPUSH BZMPOP BZPOPMAX BZPOPMIN WAIT WAITAOF XREAD XREADGROUP";
const PROBING: &str = "CLIENT HELLO REPLCONF";
const SUBSCRIBING: &str = "\
    MONITOR PSUBSCRIBE PSYNC PUNSUBSCRIBE SSUBSCRIBE SUBSCRIBE SUNSUBSCRIBE SYNC UNSUBSCRIBE";
const SUBCOMMANDS: &str = "\
    ACL DELUSER, ACL GETUSER, ACL LIST, ACL SETUSER, ACL WHOAMI, CLIENT GETNAME, CLIENT ID, \
    CLIENT INFO, CLIENT KILL, CLIENT LIST, CLIENT PAUSE, CLIENT REPLY, CLIENT SETINFO, \
    CLIENT SETNAME, CLIENT TRACKING, CLIENT UNBLOCK, CLUSTER INFO, CLUSTER NODES, \
    CLUSTER SHARDS, CLUSTER SLOTS, COMMAND COUNT, COMMAND DOCS, COMMAND INFO, CONFIG GET, \
    CONFIG RESETSTAT, CONFIG REWRITE, CONFIG SET, FUNCTION DELETE, FUNCTION LIST, FUNCTION LOAD, \
    MEMORY STATS, MEMORY USAGE, OBJECT ENCODING, OBJECT FREQ, OBJECT IDLETIME, PUBSUB CHANNELS, \
    PUBSUB NUMPAT, PUBSUB NUMSUB, SCRIPT EXISTS, SCRIPT FLUSH, SCRIPT KILL, SCRIPT LOAD, \
    SLOWLOG GET, SLOWLOG LEN, SLOWLOG RESET, XGROUP CREATE, XGROUP CREATECONSUMER, \
    XGROUP DELCONSUMER, XGROUP DESTROY, XGROUP SETID, XINFO CONSUMERS, XINFO GROUPS, \
    XINFO STREAM";

struct Command {
    name: &'static str,
    kind: Kind,
    /// The names of its subcommands, each with `name` before it.
    subcommands: Vec<&'static str>,
}

/// Sorted by name.
static COMMANDS: LazyLock<Vec<Command>> = LazyLock::new(|| {
    let lists = [
        (TIMED, Kind::Timed),
        (BLOCKING, Kind::Blocks),
        (PROBING, Kind::Probes),
        (SUBSCRIBING, Kind::Subscribes),
    ];
    let mut commands = Vec::new();
    for (list, kind) in lists {
        for name in list.split(' ') {
            let is_own = |full: &&str| full.split(' ').next() == Some(name);
            let subcommands = SUBCOMMANDS.split(", ").filter(is_own).collect();
            commands.push(Command { name, kind, subcommands });
        }
    }
    commands.sort_by_key(|command| command.name);
    commands
});

/// Returns whether a text begins with one of Redis's commands that may wait by design.
pub fn is_blocking_command(text: &str) -> bool {
    let word = text.split(' ').next().unwrap_or_default();
    Known::find(word.as_bytes()).is_some_and(|command| command.kind == Kind::Blocks)
}

/// A known command, with its subcommand once that has arrived.
#[derive(Clone, Copy)]
pub(crate) struct Known {
    pub shape: &'static str,
    pub kind: Kind,
    subcommands: &'static [&'static str],
}

impl Known {
    pub fn find(word: &[u8]) -> Option<Known> {
        let upper = || word.iter().map(u8::to_ascii_uppercase);
        let index = COMMANDS.binary_search_by(|command| command.name.bytes().cmp(upper())).ok()?;
        let Command { name, kind, subcommands } = &COMMANDS[index];
        Some(Known { shape: name, kind: *kind, subcommands })
    }

    /// Takes the command's first argument.
    pub fn refine(&mut self, word: &[u8]) {
        let start = self.shape.len() + 1;
        let is_named = |full: &&&str| full.as_bytes()[start..].eq_ignore_ascii_case(word);
        self.shape = self.subcommands.iter().find(is_named).unwrap_or(&self.shape);
    }
}
