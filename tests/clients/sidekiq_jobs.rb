# Tests Sidekiq with immediate, scheduled and retried jobs. The producer and the worker use different nodes.
# The worker process loads this file too, for the job classes.
require "sidekiq"
require "sidekiq/api"

GATEWAYS = ENV.fetch("GATEWAYS").split(",")
# Sidekiq 6.4 uses forms of `pipelined` and `sadd` that redis-rb 4.8 reports as deprecated.
Redis.silence_deprecations = true

def connection(gateway)
  # The default timeout of five seconds is shorter than an election on a loaded machine can take.
  options = { url: "redis://#{gateway}/6", network_timeout: 30 }
  return options unless ENV["CA"]

  options.merge(ssl: true, ssl_params: { ca_file: ENV["CA"] }, username: ENV["NAME"], password: ENV["PASSWORD"])
end

Sidekiq.configure_client { |config| config.redis = connection(GATEWAYS.first) }
Sidekiq.configure_server do |config|
  config.redis = connection(GATEWAYS.last)
  config.options[:poll_interval_average] = 0.5
  config.logger.level = Logger::ERROR
end

class Count
  include Sidekiq::Worker

  def perform(name)
    Sidekiq.redis { |redis| redis.hincrby("runs", name, 1) }
  end
end

class Fail
  include Sidekiq::Worker
  sidekiq_options queue: "failing", retry: 1

  def perform(name)
    Sidekiq.redis { |redis| redis.hincrby("runs", name, 1) }
    raise "this job always fails"
  end
end

def wait_until(what)
  deadline = Time.now + 45
  until yield
    abort "timed out waiting until #{what}" if Time.now > deadline
    sleep 0.05
  end
end

def runs
  Sidekiq.redis { |redis| redis.hgetall("runs") }.transform_values(&:to_i)
end

def produce
  wait_until("the worker has sent a heartbeat") { Sidekiq::ProcessSet.new.size == 1 }
  puts "ready"
  $stdout.flush
  input = Thread.new { $stdin.read }
  expected = {}
  while input.alive?
    names = Array.new(5) { |n| "job#{expected.size + n}" }
    Count.perform_async(names[0])
    Count.perform_in(0.2, names[1])
    Count.perform_bulk(names[2..].zip)
    names.each { |name| expected[name] = 1 }
    wait_until("#{names[0]} has run") { Sidekiq.redis { |redis| redis.hexists("runs", names[0]) } }
  end
  Fail.perform_async("failing")
  wait_until("the failed job awaits its retry") { Sidekiq::RetrySet.new.size == 1 }
  # The web interface's "Retry Now", because the delay is at least 15 seconds. It does not count as an attempt.
  Sidekiq::RetrySet.new.retry_all
  wait_until("the job has failed again") { runs["failing"] == 2 && Sidekiq::RetrySet.new.size == 1 }
  Sidekiq::RetrySet.new.kill_all
  abort "the killed job is not in the dead set" unless Sidekiq::DeadSet.new.map(&:args) == [["failing"]]
  expected["failing"] = 2
  wait_until("all jobs have run") { runs.size == expected.size }
  abort "wrong numbers of runs: #{runs.to_a - expected.to_a}" unless runs == expected
  # The worker reports its counters with its heartbeat.
  wait_until("the statistics are complete") { Sidekiq::Stats.new.processed == expected.values.sum }
  stats = Sidekiq::Stats.new
  abort "wrong statistics: #{stats.inspect}" unless [stats.failed, stats.enqueued, stats.scheduled_size] == [2, 0, 0]
  expected.size
end

unless Sidekiq.server?
  Sidekiq.redis(&:flushdb)
  worker = spawn("sidekiq", "-r", File.expand_path(__FILE__), "-c", "4", "-q", "default", "-q", "failing", in: File::NULL)
  begin
    jobs = produce
  ensure
    Process.kill("TERM", worker)
    Process.wait(worker)
  end
  abort "the stopped worker is still registered" unless Sidekiq::ProcessSet.new.size.zero?
  puts "#{jobs} jobs"
end
