// Writes through the Sentinel clients of Lettuce and Jedis until it is killed; see failover.py.
import module java.base;

import io.lettuce.core.ClientOptions;
import io.lettuce.core.RedisClient;
import io.lettuce.core.RedisURI;
import io.lettuce.core.SslOptions;
import io.lettuce.core.codec.StringCodec;
import io.lettuce.core.masterreplica.MasterReplica;
import redis.clients.jedis.CommandArguments;
import redis.clients.jedis.DefaultJedisClientConfig;
import redis.clients.jedis.HostAndPort;
import redis.clients.jedis.Protocol;
import redis.clients.jedis.RedisSentinelClient;

final Duration DEFAULT_HANDSHAKE_TIMEOUT = SslOptions.create().getHandshakeTimeout();
final String user = System.getenv("NAME");
final String password = System.getenv("PASSWORD");
final File ca = new File(System.getenv("CA"));
final List<HostAndPort> gateways = Stream.of(System.getenv("GATEWAYS").split(",")).map(HostAndPort::from).toList();

void write(String name, Supplier<Object> clientId, Consumer<String> increment) {
    Runnable once = () -> {
        try {
            var id = clientId.get();
            increment.accept("count:" + name);
            IO.println(name + " " + id);
        } catch (RuntimeException error) {
            System.err.println(name + " " + error);
        }
    };
    Executors.newSingleThreadScheduledExecutor().scheduleWithFixedDelay(once, 0, 100, TimeUnit.MILLISECONDS);
}

void lettuce(String name, boolean isMasterReplica, Duration handshakeTimeout) {
    var uri = RedisURI.builder().withSentinelMasterId("mymaster").withSsl(true).withAuthentication(user, password);
    for (var gateway : gateways) {
        var sentinel = RedisURI.Builder.redis(gateway.getHost(), gateway.getPort());
        uri.withSentinel(sentinel.withSsl(true).withAuthentication(user, password).build());
    }
    var client = RedisClient.create();
    var tls = SslOptions.builder().trustManager(ca).handshakeTimeout(handshakeTimeout).build();
    client.setOptions(ClientOptions.builder().sslOptions(tls).build());
    var connection = isMasterReplica ? MasterReplica.connect(client, StringCodec.UTF8, uri.build()) : client.connect(uri.build());
    var commands = connection.sync();
    write(name, commands::clientId, commands::incr);
}

File trustStore() throws Exception {
    var store = KeyStore.getInstance(KeyStore.getDefaultType());
    store.load(null, null);
    for (var certificate : CertificateFactory.getInstance("X.509").generateCertificates(new FileInputStream(ca))) {
        store.setCertificateEntry("ca" + store.size(), certificate);
    }
    var file = new File(ca + ".p12");
    try (var output = new FileOutputStream(file)) {
        store.store(output, password.toCharArray());
    }
    return file;
}

void jedis() throws Exception {
    var tls = redis.clients.jedis.SslOptions.builder().truststore(trustStore(), password.toCharArray()).build();
    var config = DefaultJedisClientConfig.builder().user(user).password(password).sslOptions(tls).build();
    var client = RedisSentinelClient.builder().masterName("mymaster").sentinels(new LinkedHashSet<>(gateways))
            .sentinelClientConfig(config).clientConfig(config).build();
    write("jedis", () -> client.executeCommand(new CommandArguments(Protocol.Command.CLIENT).add("ID")), client::incr);
}

void main() throws Exception {
    lettuce("lettuce", false, DEFAULT_HANDSHAKE_TIMEOUT);
    lettuce("lettuce-master-replica", true, DEFAULT_HANDSHAKE_TIMEOUT);
    lettuce("lettuce-master-replica+timeout", true, Duration.ofSeconds(1));
    jedis();
}
