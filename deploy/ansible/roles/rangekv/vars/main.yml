# The address of each node, by name. This includes the hosts that --limit leaves out.
rangekv_addresses: >-
  {%- set found = {} -%}
  {%- for name in groups.rangekv -%}
  {%- set _ = found.update({name: hostvars[name].rangekv_address | default(hostvars[name].ansible_host) | default(name)}) -%}
  {%- endfor -%}
  {{ found }}
rangekv_host: "{{ rangekv_addresses[inventory_hostname] }}"
rangekv_endpoints: "{{ rangekv_addresses.values() | map('regex_replace', '$', ':50051') | join(',') }}"
rangekv_ctl: rangekv ctl --secure /etc/rangekv/certs --endpoints {{ rangekv_endpoints }} --timeout 60s

rangekv_own_flags:
  id: "{{ inventory_hostname }}"
  address: "{{ rangekv_host }}:50051"
  http-address: "{{ rangekv_host }}:8080"
  data-dir: /var/lib/rangekv
  secure: /etc/rangekv/certs
rangekv_backup_target: "{{ rangekv_backup_to or rangekv_flags['backup-to'] | default('') }}"
rangekv_backup_directory: "{{ '' if rangekv_backup_target.startswith('s3://') else rangekv_backup_target | replace('file://', '') }}"
rangekv_backup_flags: >-
  {{ {} if not rangekv_backup_target
  else {'backup-to': rangekv_backup_target} if rangekv_flags['backup-unencrypted'] | default(false)
  else {'backup-to': rangekv_backup_target, 'backup-key': rangekv_flags['backup-key'] | default('/etc/rangekv/certs/backup.key')} }}
rangekv_all_flags: "{{ rangekv_flags | combine(rangekv_backup_flags, rangekv_own_flags) }}"
rangekv_uses_key: "{{ rangekv_all_flags['backup-key'] | default('') == '/etc/rangekv/certs/backup.key' }}"
rangekv_backup_keys: "{{ lookup('file', rangekv_certs ~ '/backup.key') if (rangekv_certs ~ '/backup.key') is file else '' }}"
# check.yml sets the fact `rangekv_backup`, since a host can't evaluate the role's variables of another.
rangekv_backups: "{{ ansible_play_hosts | map('extract', hostvars, 'rangekv_backup') | list }}"
rangekv_directory_hosts: "{{ rangekv_backups | selectattr('directory') | map(attribute='host') | list }}"

rangekv_secret_faults: >-
  {{ (rangekv_status.stdout | default('{}', true) | from_json).checks | default([])
  | selectattr('name', 'in', ['password-differs', 'access-keys-differ', 'secure-file-unusable']) | list }}
# The secrets that take effect only when a node starts.
rangekv_start_secrets:
  - "{{ rangekv_redis_password | string or (lookup('file', rangekv_certs ~ '/redis-password') if (rangekv_certs ~ '/redis-password') is file else '') }}"
  - "{{ rangekv_backup_keys if rangekv_uses_key else '' }}"
  - "{{ lookup('file', rangekv_certs ~ '/dynamo-credentials') if (rangekv_certs ~ '/dynamo-credentials') is file else '' }}"
# A node is restarted when this changes. It leaves out `join` and `bootstrap`, which a running member does not need.
rangekv_revision: >-
  {{ [rangekv_package_file.stat.checksum, rangekv_all_flags, rangekv_environment, rangekv_start_secrets]
  | to_json(sort_keys=true) | hash('sha256') }}
rangekv_configuration:
  - [rangekv.toml, "{{ lookup('template', 'rangekv.toml.j2') }}"]
  # This comes last. So a process that has the revision in its environment has the package and the flags, too.
  - [rangekv.env, "{{ lookup('template', 'rangekv.env.j2') }}"]
# A shell's test of the installed package.
rangekv_is_0_2_0: grep -qx DynamicUser=yes /usr/lib/systemd/system/rangekv.service

rangekv_id_file: "{{ rangekv_certs }}/cluster-id"
rangekv_recorded_id: "{{ lookup('file', rangekv_id_file) if rangekv_id_file is file else '' }}"
rangekv_authorities: "{{ lookup('file', rangekv_certs ~ '/ca.crt') if (rangekv_certs ~ '/ca.crt') is file else '' }}"
rangekv_clusters: "{{ ansible_play_hosts | map('extract', hostvars, ['ansible_facts', 'rangekv', 'cluster']) | list }}"
rangekv_members: "{{ ansible_play_hosts | zip(rangekv_clusters) | selectattr(1) | map('first') | list }}"
rangekv_member: "{{ (rangekv_members + ansible_play_hosts) | first }}"

# The ids of the cluster's stores, by name.
rangekv_stores: "{{ rangekv_store_list.stdout | default('[]') | from_json | rejectattr('state', 'eq', 'removed') | items2dict('name', 'id') }}"
rangekv_retired: "{{ groups.rangekv_retired | default([]) }}"
rangekv_leaving: "{{ rangekv_retired | select('in', rangekv_stores) | list }}"
