# docs/guides/ansible.md explains these, and the variables that only the inventory sets.
rangekv_flags: {}
rangekv_environment: {}
rangekv_backup_to: ""
rangekv_redis_password: ""
rangekv_certs: "{{ inventory_dir }}/certs"
rangekv_program: rangekv
rangekv_renew: false
rangekv_wiped: ""
rangekv_wait_seconds: 600
rangekv_drain_seconds: 3600
