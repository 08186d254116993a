# The shop with a database that survives its machine. It needs Synod on three machines.
include: [../../deploy/postgres.yaml]

services:
  web:
    extends: { file: compose.yaml, service: web }

  worker:
    extends: { file: compose.yaml, service: worker }
