networks:
  gitea:
    external: false

services:
  server:
    image: gitea/gitea:1
    pull_policy: never
    container_name: gitea
    restart: always
    environment:
      - RELEASE=${RELEASE:-1}
      - GITEA__database__DB_TYPE=sqlite3
      - GITEA__security__INSTALL_LOCK=true
      - GITEA__server__ROOT_URL=http://forge.example/
      - GITEA__server__DISABLE_SSH=true
      - GITEA__server__OFFLINE_MODE=true
      - GITEA__cron_0X2E_update_checker__ENABLED=false
      # By default, Git does not sync a commit, and a power cut can damage the repository.
      - GITEA__git_0X2E_config__core_0X2E_fsync=all
    networks: [gitea]
    volumes: ["gitea:/data"]
    x-synod: { hosts: [forge.example] }

volumes:
  gitea:
