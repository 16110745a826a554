# A single server with persistent storage:  docker compose up -d
# The web UI is at http://127.0.0.1:8500/ui/
services:
  lictor:
    image: lictor:0.2.0
    # The host name is the node name, so it must not change when the container is recreated.
    hostname: lictor
    command: agent -server -bootstrap-expect=1 -data-dir=/var/lib/lictor -client=0.0.0.0
    # ACLs are disabled, so the port is published only on loopback.
    ports: ["127.0.0.1:8500:8500"]
    volumes: ["data:/var/lib/lictor"]
    restart: unless-stopped
    stop_grace_period: 1m
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]

volumes:
  data:
