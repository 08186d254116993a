#!/bin/sh
# Like the official image's, it starts `standalone-job` or `taskmanager` with the settings in FLINK_PROPERTIES.
set -e
mkdir -p /conf /plugins/s3
ln -sf /opt/s3/lib/flink-s3-fs-*.jar /plugins/s3
printf '%s\n' "$FLINK_PROPERTIES" "s3.endpoint: $AWS_ENDPOINT_URL_S3" >/conf/config.yaml

case $1 in
standalone-job) main=org.apache.flink.container.entrypoint.StandaloneApplicationClusterEntryPoint ;;
taskmanager) main=org.apache.flink.runtime.taskexecutor.TaskManagerRunner ;;
esac
shift

export FLINK_PLUGINS_DIR=/plugins
exec java -Xmx384m -XX:TieredStopAtLevel=1 -XX:+UseSerialGC --add-opens=java.base/java.lang=ALL-UNNAMED --add-opens=java.base/java.util=ALL-UNNAMED \
    -cp '/opt/lib/*:/job' "$main" --configDir /conf "$@"
