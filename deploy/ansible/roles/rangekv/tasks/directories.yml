- name: Give the node the directories that its flags name
  rangekv_directories: {flags: "{{ rangekv_all_flags }}"}

# Any of these nodes may run the backup next, and must then find the archive.
- name: Check that the nodes with a backup directory share it
  when: inventory_hostname in rangekv_directory_hosts and rangekv_directory_hosts | length > 1
  vars:
    probe: "{{ (rangekv_backup_directory ~ '/.seen-from-' ~ rangekv_directory_hosts | first) | quote }}"
  block:
    - name: Write a file on one node
      ansible.builtin.command: runuser -u rangekv -- touch {{ probe }}
      when: inventory_hostname == rangekv_directory_hosts | first
      changed_when: false
    - name: Look for it on all
      ansible.builtin.command: runuser -u rangekv -- test -e {{ probe }}
      register: rangekv_probe
      changed_when: false
      failed_when: false
    - name: Remove it
      ansible.builtin.command: runuser -u rangekv -- rm -f {{ probe }}
      when: inventory_hostname == rangekv_directory_hosts | first
      changed_when: false
    - name: Refuse a directory that is not shared
      ansible.builtin.fail:
        msg: >-
          {{ inventory_hostname }} and {{ rangekv_directory_hosts | first }} do not share {{ rangekv_backup_directory }}. Mount the
          share on both, or set the backup's directory for one host only, as in "n1 rangekv_backup_to={{ rangekv_backup_directory }}".
      when: rangekv_probe.rc != 0
