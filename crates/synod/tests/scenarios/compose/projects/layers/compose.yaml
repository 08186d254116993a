# A front end that reaches the back end, but not the database behind it.
x-httpd: &httpd
  image: 127.0.0.1:5000/busybox:1
  command: httpd -f -p 80 -h /www
  stop_signal: SIGKILL
  volumes: ["./site:/www/cgi-bin:ro"]
services:
  front:
    <<: *httpd
    ports: ["8002:80"]
    networks: [front]
    depends_on: [back]
    deploy: { placement: { constraints: [node.hostname != n1] } }
    x-synod: { hosts: [layers.example] }
  back:
    <<: *httpd
    networks: { front: { aliases: [api] }, back: }
    secrets: [password]
    depends_on: [db]
    deploy: { replicas: 2, placement: { constraints: [node.hostname != n1] } }
  db:
    <<: *httpd
    networks: [back]
    deploy: { placement: { constraints: [node.hostname != n1] } }
networks:
  front:
  back: { internal: true }
secrets:
  password: { file: password.txt }
