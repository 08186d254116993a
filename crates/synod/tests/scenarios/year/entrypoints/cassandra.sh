#!/bin/sh
# Like the official image's, it listens on the container's address, and takes its seeds from a variable.
set -e
address=$(hostname --ip-address)
cat >/etc/cassandra.yaml <<END
cluster_name: ${CASSANDRA_CLUSTER_NAME:-Test Cluster}
listen_address: $address
rpc_address: 0.0.0.0
broadcast_rpc_address: $address
seed_provider:
  - class_name: org.apache.cassandra.locator.SimpleSeedProvider
    parameters: [{ seeds: "${CASSANDRA_SEEDS:-$address}" }]
num_tokens: 4
partitioner: org.apache.cassandra.dht.Murmur3Partitioner
endpoint_snitch: SimpleSnitch
commitlog_sync: batch
write_request_timeout: 10s
END

internals=
for package in java.io java.lang java.lang.module java.lang.ref java.lang.reflect java.net java.nio java.util java.util.concurrent \
    java.util.concurrent.atomic jdk.internal.loader jdk.internal.math jdk.internal.misc jdk.internal.module jdk.internal.ref \
    jdk.internal.reflect jdk.internal.util.jar sun.nio.ch; do
    internals="$internals --add-opens=java.base/$package=ALL-UNNAMED"
done
for package in java.management/com.sun.jmx.remote.security java.management.rmi/com.sun.jmx.remote.internal.rmi java.rmi/sun.rmi.registry \
    java.rmi/sun.rmi.server java.sql/java.sql jdk.management/com.sun.management.internal; do
    internals="$internals --add-opens=$package=ALL-UNNAMED"
done

echo '<configuration><appender name="out" class="ch.qos.logback.core.ConsoleAppender"><encoder><pattern>%level %d %msg%n</pattern></encoder></appender>
<root level="INFO"><appender-ref ref="out"/></root></configuration>' >/etc/logback.xml

# shellcheck disable=SC2086
exec java "-Xmx${MAX_HEAP_SIZE:?}" -XX:TieredStopAtLevel=1 -XX:+UseSerialGC $internals $JVM_EXTRA_OPTS "-javaagent:$(echo /opt/jamm-*.jar)" \
    -Djava.net.preferIPv4Stack=true -Dlogback.configurationFile=/etc/logback.xml -Dcassandra.config=file:///etc/cassandra.yaml \
    -Dcassandra.storagedir=/var/lib/cassandra -Dcassandra-foreground=yes -cp '/opt/*' org.apache.cassandra.service.CassandraDaemon
