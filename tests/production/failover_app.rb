# Sidekiq for failover.py, as failover_app.py. `ruby` produces with this file, and `sidekiq --require` works.

require 'json'
require 'sidekiq'

SETTINGS = JSON.parse(ENV.fetch('FAILOVER'), symbolize_names: true)
REPORT = IO.new(Integer(ENV.fetch('REPORT')), 'a')

Redis.silence_deprecations = true if Redis.respond_to?(:silence_deprecations=)

options = {
  url: "#{SETTINGS[:ca] ? 'rediss' : 'redis'}://mymaster/#{SETTINGS[:db]}",
  sentinels: SETTINGS[:sentinels].map { |host, port| { host: host, port: port, password: SETTINGS[:password] } },
  password: SETTINGS[:password],
  ssl_params: { ca_file: SETTINGS[:ca] }
}
Sidekiq.configure_server { |config| config.redis = options }
Sidekiq.configure_client { |config| config.redis = options }

class Job
  include Sidekiq::Worker

  def perform(number)
    REPORT.syswrite("#{number}\n")
  end
end

unless Sidekiq.server?
  (0..).each do |number|
    Job.set(queue: 'unread').perform_async(number)
    Job.perform_async(number)
    REPORT.syswrite("#{number}\n")
    $stdin.gets or exit
  rescue StandardError => e
    warn e.inspect
    sleep 0.1
  end
end
