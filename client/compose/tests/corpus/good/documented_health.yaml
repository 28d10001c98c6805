# Health checks, with Compose's defaults and durations.
services:
  text:
    healthcheck:
      test: curl -f http://localhost || exit 1
  list:
    healthcheck:
      test: ["CMD", "curl", "-f", "http://localhost"]
      interval: 1m30s
      timeout: 10s
      retries: 5
      start_period: 40s
      start_interval: 500ms
  shell:
    stop_grace_period: 1m
    healthcheck:
      test: [CMD-SHELL, "pg_isready -U $$POSTGRES_USER"]
  none:
    healthcheck:
      test: ["NONE"]
  disabled:
    healthcheck:
      disable: true
  of_the_image:
    healthcheck:
      interval: 5s
  tcp:
    healthcheck:
      interval: 7s
      retries: 2
    x-overlayd:
      healthcheck: {tcp: 5432, timeout: 3s}
  http:
    x-overlayd:
      healthcheck:
        http: {port: 8080, path: /healthz}
