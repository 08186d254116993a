up --nodes 1
## sample: OTEL_EXPORTER_OTLP_CERTIFICATE
## sample: synod-telemetry
