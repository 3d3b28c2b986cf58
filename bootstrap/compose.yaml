# docker compose -f bootstrap/compose.yaml --env-file /etc/geo-diloco.env up -d --build [standby]
name: geo-diloco

x-service: &service
  build:
    context: ..
    dockerfile: bootstrap/Dockerfile
    args: [EXTRAS, TORCH_INDEX]
  # Published ports can hide clients' addresses, which rate limits and reachability checks depend on.
  network_mode: host
  # on-failure would not start the container after a reboot.
  restart: unless-stopped
  init: true
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  # A relay admits one connection for every four files, up to 4,096.
  ulimits:
    nofile: 16384
  logging:
    driver: local # rotates its files

services:
  bootstrap:
    <<: *service
    # Compose also reads this service where only a relayed standby runs, so ANNOUNCE may be empty.
    command: >-
      bootstrap --state-dir /var/lib/geo-diloco
      --host 0.0.0.0 --port 31330 --http-port 31331 --no-port-mapping
      --announce=${ANNOUNCE?set it to the public name or address of this machine, or to nothing with GEO_DILOCO_RELAY}
      --join=${JOIN:-} ${BOOTSTRAP_FLAGS:-}
    volumes: ["bootstrap:/var/lib/geo-diloco"]
    healthcheck:
      test:
        - CMD
        - python3
        - -c
        - >-
          from http.client import HTTPConnection; c = HTTPConnection('127.0.0.1', 31331);
          c.request('GET', '/healthz'); assert c.getresponse().status == 200
      start_period: 1m

  standby:
    <<: *service
    profiles: [standby]
    command: >-
      join /run/secrets/invite --no-train --run-dir /var/lib/geo-diloco/run
      --host 0.0.0.0 --port 31340 --dht-port 31341 --no-port-mapping --metrics 31350
      --announce=${ANNOUNCE:-} ${STANDBY_FLAGS:-}
    environment:
      GEO_DILOCO_RELAY: ${GEO_DILOCO_RELAY:-}
    secrets: [invite]
    volumes: ["standby:/var/lib/geo-diloco"]
    stop_grace_period: 5m

secrets:
  invite:
    # Mounted with its owner and mode, so it must belong to user 10001.
    file: /etc/geo-diloco.invite

volumes:
  bootstrap:
  standby:
