# Sidekiq for failover.py, as failover_app.py. `ruby` produces with this file, and `sidekiq --require` works.

require 'json'
require 'sidekiq'

SETTINGS = JSON.parse(ENV.fetch('FAILOVER'), symbolize_names: true)
NODES, DB = SETTINGS.values_at(:nodes, :db)
REPORT = File.open(ENV.fetch('REPORT'), 'a')

Redis.silence_deprecations = true if Redis.respond_to?(:silence_deprecations=)

code = SETTINGS[:code]
if SETTINGS[:password]
  login = "password: SETTINGS[:password]"
  code = code.sub('redis://', 'rediss://').sub('port: port', "port: port, #{login}").sub('url:', "#{login}, ssl_params: { ca_file: SETTINGS[:ca] }, url:")
end
eval(code)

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
