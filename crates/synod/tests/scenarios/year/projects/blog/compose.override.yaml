# The example behind a host name, without the internet, and without a health check, as most such files are.
services:
  wordpress:
    pull_policy: never
    depends_on: !override [db]
    ports: !reset []
    environment:
      RELEASE: ${RELEASE:-1}
      WORDPRESS_CONFIG_EXTRA: |
        define('WP_HTTP_BLOCK_EXTERNAL', true);
        define('AUTOMATIC_UPDATER_DISABLED', true);
        define('DISABLE_WP_CRON', true);
        define('WP_DEFAULT_THEME', 'twentytwentyone');
    x-synod: { hosts: [blog.example] }

  db:
    pull_policy: never
    healthcheck: !reset null
