# A three-server cluster, which tolerates the failure of one server:
#
#   export LICTOR_KEY=$(docker run --rm lictor:0.2.0 keygen)
#   docker compose -f cluster.yaml up -d
#
# Running all three on one host is only a demonstration. To survive a host failure, run each server on a separate host.
# The HTTP APIs are published on 127.0.0.1, ports 8500, 8510 and 8520.
x-server: &server
  image: lictor:0.2.0
  command:
    - agent
    - -server
    - -bootstrap-expect=3
    - -data-dir=/var/lib/lictor
    - -client=0.0.0.0
    - -retry-join=server-1
    - -retry-join=server-2
    - -retry-join=server-3
  environment:
    # As an argument, the key would be visible to every user of the host in the process list.
    CONSUL_LOCAL_CONFIG: '{"encrypt": "${LICTOR_KEY:?set LICTOR_KEY to the output of lictor keygen}"}'
  restart: unless-stopped
  stop_grace_period: 1m
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

services:
  server-1:
    <<: *server
    hostname: server-1
    ports: ["127.0.0.1:8500:8500"]
    volumes: ["data-1:/var/lib/lictor"]
  server-2:
    <<: *server
    hostname: server-2
    ports: ["127.0.0.1:8510:8500"]
    volumes: ["data-2:/var/lib/lictor"]
  server-3:
    <<: *server
    hostname: server-3
    ports: ["127.0.0.1:8520:8500"]
    volumes: ["data-3:/var/lib/lictor"]

volumes:
  data-1:
  data-2:
  data-3:
