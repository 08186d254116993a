# WordPress with MariaDB, at http://127.0.0.1:8080.
services:
  wordpress:
    image: wordpress:6
    restart: always
    environment:
      WORDPRESS_DB_HOST: db
      WORDPRESS_DB_USER: blog
      WORDPRESS_DB_PASSWORD: &password ${DB_PASSWORD:-not-a-secret}
      WORDPRESS_DB_NAME: blog
    volumes: ["wordpress:/var/www/html"]
    # The first visitor becomes the administrator, so only this machine may connect.
    ports: ["127.0.0.1:8080:80"]
    depends_on:
      db: { condition: service_healthy }

  db:
    image: mariadb:10
    restart: always
    environment:
      MARIADB_DATABASE: blog
      MARIADB_USER: blog
      MARIADB_PASSWORD: *password
      MARIADB_ROOT_PASSWORD: ${DB_ROOT_PASSWORD:-not-a-secret-either}
    volumes: ["db:/var/lib/mysql"]
    healthcheck:
      test: MYSQL_PWD="$$MARIADB_PASSWORD" mariadb-admin --host=127.0.0.1 --user=blog ping
      interval: 3s
      start_period: 5m

volumes:
  wordpress:
  db:
