name: shop
services:
  web:
    netwoks: [front]
    ports: ["80:99999"]
