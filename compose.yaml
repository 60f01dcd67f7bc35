# `docker compose up` starts a secure cluster of three stores. deploy/README.md shows how to use it.
name: pontoon
include: [deploy/compose.yaml]
