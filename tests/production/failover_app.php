<?php
// A job queue with phpredis for failover.py, as failover_app.py: `produce` or `work`. phpredis leaves the search for the master to us.

$settings = json_decode(getenv('FAILOVER'));
$report = fopen('php://fd/' . getenv('REPORT'), 'a');

function connect($settings) {
    $scheme = $settings->ca ? 'tls://' : '';
    foreach ($settings->sentinels as [$host, $port]) {
        try {
            $sentinel = version_compare(phpversion('redis'), '6', '<')
                ? new RedisSentinel($scheme . $host, $port, 1, null, 0, 1, ...(array) $settings->password)
                : new RedisSentinel(['host' => $scheme . $host, 'port' => $port, 'connectTimeout' => 1, 'readTimeout' => 1,
                                     'auth' => $settings->password]);
            if ($master = $sentinel->getMasterAddrByName('mymaster')) {
                $redis = new Redis();
                $redis->connect($scheme . $master[0], (int) $master[1], 1, null, 0, 10);
                // Otherwise phpredis connects to the same node again, and does not ask the sentinels.
                $redis->setOption(Redis::OPT_MAX_RETRIES, 0);
                $settings->password && $redis->auth($settings->password);
                if ($redis->select($settings->db)) {
                    return $redis;
                }
            }
        } catch (RedisException $error) {
            echo $error->getMessage(), "\n";
        }
    }
    throw new RedisException('no sentinel names a master');
}

for ($number = 0;; $number++) {
    try {
        $redis ??= connect($settings);
        if ($argv[1] == 'produce') {
            if ($redis->lPush('jobs', $number)) {
                fwrite($report, "$number\n");
                fgets(STDIN) || exit;
            }
        } elseif (is_string($job = $redis->lIndex('taken', 0)) || is_string($job = $redis->brpoplpush('jobs', 'taken', 1))) {
            fwrite($report, "$job\n");
            $redis->lRem('taken', $job, 1);
        }
    } catch (RedisException $error) {
        echo $error->getMessage(), "\n";
        $redis = null;
        usleep(100000);
    }
}
