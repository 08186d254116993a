services:
  wordpress:
    image: wordpress:6
    pull_policy: never
    restart: always
    depends_on: [db]
    environment:
      RELEASE: ${RELEASE:-1}
      WORDPRESS_DB_HOST: db
      WORDPRESS_DB_USER: blog
      WORDPRESS_DB_PASSWORD: not-a-secret
      WORDPRESS_DB_NAME: blog
      WORDPRESS_CONFIG_EXTRA: |
        define('WP_HTTP_BLOCK_EXTERNAL', true);
        define('AUTOMATIC_UPDATER_DISABLED', true);
        define('DISABLE_WP_CRON', true);
        define('WP_DEFAULT_THEME', 'twentytwentyone');
    volumes: ["wordpress:/var/www/html"]
    x-synod: { hosts: [blog.example] }

  db:
    image: mariadb:10
    pull_policy: never
    restart: always
    environment:
      MARIADB_DATABASE: blog
      MARIADB_USER: blog
      MARIADB_PASSWORD: not-a-secret
      MARIADB_ROOT_PASSWORD: not-a-secret-either
    volumes: ["db:/var/lib/mysql"]

volumes:
  wordpress:
  db:
