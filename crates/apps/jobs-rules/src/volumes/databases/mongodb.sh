option port
port=${port:-27017} user=$(setting MONGO_INITDB_ROOT_USERNAME)
tool() {
    set -- "$@" --host 127.0.0.1 --port "$port" --archive
    [ -z "$user" ] || set -- "$@" --username "$user" --authenticationDatabase admin --config /dev/fd/3
    "$@" 3<<END
password: '$(setting MONGO_INITDB_ROOT_PASSWORD | sed "s/'/''/g")'
END
}
# The server that runs the image's init scripts listens only on the loopback address.
is_ready() { grep -Eqs ": 0+:$(printf %04X "$port") " /proc/net/tcp /proc/net/tcp6; }
dump() { tool mongodump; }
# A new volume has what the init scripts, or the files of a mounted directory, have put there.
drop_all() {
    command -v mongosh >/dev/null || return 0
    LOGIN=$user PASSWORD=$(setting MONGO_INITDB_ROOT_PASSWORD) mongosh --quiet --host 127.0.0.1 --port "$port" admin --eval '
        if (process.env.LOGIN) db.auth(process.env.LOGIN, process.env.PASSWORD);
        for (const name of db.getMongo().getDBNames())
        if (!["admin", "config", "local"].includes(name)) db.getSiblingDB(name).dropDatabase();'
}
load() {
    file=$(mktemp 2>/dev/null || mktemp -p /data/db)
    trap 'rm -f "$file"' EXIT
    cat >"$file"
    await is_ready
    drop_all
    # Replacing the users ends the login, so they come after the indexes.
    tool mongorestore --drop --stopOnError --nsExclude 'admin.*' <"$file"
    tool mongorestore --drop --stopOnError --nsInclude 'admin.*' <"$file"
}
check() {
    needs mongosh
    await is_ready
    LOGIN=$user PASSWORD=$(setting MONGO_INITDB_ROOT_PASSWORD) mongosh --quiet --host 127.0.0.1 --port "$port" admin --eval '
        let names = [], count = 0;
        try {
            if (process.env.LOGIN) db.auth(process.env.LOGIN, process.env.PASSWORD);
            if (!db.hello().isWritablePrimary) throw new Error("the server needs its replica set");
            names = db.getMongo().getDBNames().filter(name => !["admin", "config", "local"].includes(name));
        } catch (error) { console.error(error.message); quit(77); }
        for (const one of names.map(name => db.getSiblingDB(name)))
        for (const { name } of one.getCollectionInfos({ type: "collection" }).filter(info => !info.name.startsWith("system."))) {
            if (!one.getCollection(name).validate({ full: true }).valid) throw new Error(`${one.getName()}.${name} is damaged`);
            count++;
        }
        print(count);'
}
census() {
    needs mongosh
    await is_ready
    LOGIN=$user PASSWORD=$(setting MONGO_INITDB_ROOT_PASSWORD) mongosh --quiet --host 127.0.0.1 --port "$port" admin --eval '
        if (process.env.LOGIN) db.auth(process.env.LOGIN, process.env.PASSWORD);
        const lines = [];
        for (const one of db.getMongo().getDBNames().filter(name => !["admin", "config", "local"].includes(name)))
        for (const { name } of db.getSiblingDB(one).getCollectionInfos({ type: "collection" }))
        if (!name.startsWith("system.")) lines.push(`${one}.${name} ${db.getSiblingDB(one).getCollection(name).countDocuments()}`);
        print(lines.join("\n"));'
}
