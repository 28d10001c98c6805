# Two tiers: the proxy is the only one that both sides see.
services:
  proxy:
    image: registry.example/proxy:1
    networks: [frontend]
    ports:
      - "80:8080"
  app:
    image: registry.example/app:2
    networks:
      - frontend
      - backend
    depends_on: [db]
    expose: ["3000", 9000, 5000-5005/udp]
  db:
    image: postgres:17
    environment:
      POSTGRES_PASSWORD: ${DB_PASSWORD:?is the engine's to ask for}
    volumes: ["data:/var/lib/postgresql/data"]
    networks:
      backend:
        aliases: [database, primary.database]

networks:
  frontend:
    driver: overlay
    driver_opts:
      com.docker.network.driver.mtu: 1380
  backend:
    internal: true

volumes:
  data:
