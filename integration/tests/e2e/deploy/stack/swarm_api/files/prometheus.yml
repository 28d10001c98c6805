global: {scrape_interval: 1h}
scrape_configs:
  - job_name: tasks
    dockerswarm_sd_configs:
      - host: unix:///var/run/docker.sock
        role: tasks
        refresh_interval: 5s
        filters: [{name: desired-state, values: [running]}]
  - job_name: services
    dockerswarm_sd_configs:
      - {host: "unix:///var/run/docker.sock", role: services, refresh_interval: 5s}
  - job_name: nodes
    dockerswarm_sd_configs:
      - {host: "unix:///var/run/docker.sock", role: nodes, refresh_interval: 5s}
