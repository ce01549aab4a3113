# One client that pushes jobs by Sidekiq. libraries.py starts it, and describes its orders and results.

require 'json'
require 'sidekiq'

Redis.silence_deprecations = true if Redis.respond_to?(:silence_deprecations=)
Redis.sadd_returns_boolean = false if Redis.respond_to?(:sadd_returns_boolean=)
$stdout.sync = true
Signal.trap('INT') { exit!(130) }

def now
  Process.clock_gettime(Process::CLOCK_MONOTONIC)
end

def connect(workload, address)
  # Without reconnects, a lost connection is counted as an error, and no job is sent twice.
  pool = Sidekiq::RedisConnection.create(url: "redis://#{address}", size: 1, network_timeout: 60, reconnect_attempts: 0)
  if workload == 'sidekiq-multi'
    pool.with { |redis| redis.define_singleton_method(:pipelined) { |&commands| multi(&commands) } }
  end
  Sidekiq::Client.new(pool)
end

clients = Hash.new { |known, key| known[key] = connect(*key) }
$stdin.each_line do |line|
  order = JSON.parse(line)
  client = clients[order.values_at('workload', 'address')]
  jobs = 0
  errors = Hash.new(0)
  while now < order['until'] && jobs + errors.values.sum != order['jobs_max']
    begin
      client.push('class' => 'Work', 'args' => [jobs])
      jobs += 1
    rescue StandardError => e
      errors["#{e.class}: #{e.message[0, 60]}"] += 1
      sleep 0.01
    end
  end
  puts JSON.generate(jobs: jobs, ended: now, errors: errors, taken: [], ran_dry: false)
end
