#!/bin/sh
# Copies WordPress into an empty volume, with settings that read the WORDPRESS_* variables.
set -e
if [ ! -e wp-config.php ]; then
    cp -r /usr/src/wordpress/. .
    cat >wp-config.php <<'PHP'
<?php
foreach (['DB_HOST', 'DB_USER', 'DB_PASSWORD', 'DB_NAME'] as $name) {
    define($name, getenv("WORDPRESS_$name"));
}
$table_prefix = 'wp_';
eval(getenv('WORDPRESS_CONFIG_EXTRA') ?: '');
defined('ABSPATH') || define('ABSPATH', __DIR__ . '/');
require_once ABSPATH . 'wp-settings.php';
PHP
    chown -R www-data:www-data .
fi
. /etc/apache2/envvars
mkdir -p "$APACHE_RUN_DIR"
rm -f "$APACHE_PID_FILE"
exec "$@"
