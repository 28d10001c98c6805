version: "3.9"
services:
  app:
    read_only: false
    user: ""
    command: []
    environment: {BLANK: "", ABSENT: null}
    labels: {blank: ""}
