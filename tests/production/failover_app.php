<?php
// A job queue with phpredis for failover.py, as failover_app.py: `produce` or `work`.

$settings = json_decode(getenv('FAILOVER'));
$report = fopen(getenv('REPORT'), 'a');

eval($settings->code);

for ($number = 0;; $number++) {
    try {
        $redis ??= connect($settings->nodes, $settings->db, $settings->password, $settings->ca ? 'tls://' : '');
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
