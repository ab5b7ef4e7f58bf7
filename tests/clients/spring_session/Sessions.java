// Tests Spring Session's indexed repository. Two Spring Boot servers on different nodes share their sessions, find
// them by user, and learn from keyspace notifications that they were deleted or have expired.

import jakarta.servlet.http.HttpServletRequest;
import java.io.IOException;
import java.net.CookieManager;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.BooleanSupplier;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.boot.builder.SpringApplicationBuilder;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.event.EventListener;
import org.springframework.session.FindByIndexNameSessionRepository;
import org.springframework.session.events.AbstractSessionEvent;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.RequestParam;
import org.springframework.web.bind.annotation.RestController;

@EnableAutoConfiguration
@RestController
public class Sessions {
    /** The type and session ID of each event that this server has received. */
    final Set<String> events = ConcurrentHashMap.newKeySet();

    @EventListener
    public void record(AbstractSessionEvent event) {
        events.add(event.getClass().getSimpleName() + " " + event.getSessionId());
    }

    @GetMapping("/login")
    public String login(HttpServletRequest request, @RequestParam("user") String user, @RequestParam("ttl") int ttl) {
        var session = request.getSession();
        session.setAttribute(FindByIndexNameSessionRepository.PRINCIPAL_NAME_INDEX_NAME, user);
        session.setAttribute("visits", 0);
        session.setMaxInactiveInterval(ttl);
        return session.getId();
    }

    @GetMapping("/visit")
    public String visit(HttpServletRequest request) {
        var session = request.getSession(false);
        if (session == null) {
            return "anonymous";
        }
        int visits = (int) session.getAttribute("visits") + 1;
        session.setAttribute("visits", visits);
        return Integer.toString(visits);
    }

    /** Spring Security does this at every login. */
    @GetMapping("/renew")
    public String renew(HttpServletRequest request) {
        return request.changeSessionId();
    }

    @GetMapping("/logout")
    public String logout(HttpServletRequest request) {
        request.getSession().invalidate();
        return "bye";
    }

    record Server(ConfigurableApplicationContext context) {
        static Server start(String gateway, String namespace) {
            Map<String, Object> settings = new HashMap<>();
            settings.put("server.address", "127.0.0.1");
            settings.put("server.port", 0);
            settings.put("spring.main.banner-mode", "off");
            settings.put("logging.level.root", "error");
            settings.put("spring.session.data.redis.repository-type", "indexed");
            settings.put("spring.session.data.redis.namespace", namespace);
            settings.put("spring.data.redis.host", gateway.split(":")[0]);
            settings.put("spring.data.redis.port", gateway.split(":")[1]);
            if (System.getenv("CA") != null) {
                settings.put("spring.ssl.bundle.pem.cluster.truststore.certificate", "file:" + System.getenv("CA"));
                settings.put("spring.data.redis.ssl.bundle", "cluster");
                settings.put("spring.data.redis.username", System.getenv("NAME"));
                settings.put("spring.data.redis.password", System.getenv("PASSWORD"));
            }
            return new Server(new SpringApplicationBuilder(Sessions.class).properties(settings).run());
        }

        String get(HttpClient browser, String path) throws Exception {
            var uri = URI.create("http://127.0.0.1:" + context.getEnvironment().getProperty("local.server.port") + path);
            var response = browser.send(HttpRequest.newBuilder(uri).build(), HttpResponse.BodyHandlers.ofString());
            expect(response.statusCode(), 200);
            return response.body();
        }

        Set<String> sessionsOf(String user) {
            FindByIndexNameSessionRepository<?> repository = context.getBean(FindByIndexNameSessionRepository.class);
            return repository.findByPrincipalName(user).keySet();
        }

        void awaitEvent(String type, String session) throws Exception {
            var event = type + " " + session;
            waitUntil(() -> context.getBean(Sessions.class).events.contains(event), event);
        }
    }

    static void expect(Object actual, Object expected) {
        if (!actual.equals(expected)) {
            throw new AssertionError("expected " + expected + ", but got " + actual);
        }
    }

    static void waitUntil(BooleanSupplier condition, String what) throws Exception {
        for (long start = System.nanoTime(); !condition.getAsBoolean(); Thread.sleep(20)) {
            if (System.nanoTime() - start > 25e9) {
                throw new AssertionError("timed out waiting for " + what);
            }
        }
    }

    /** Logs a user in and out, alternating between the servers. Returns the first and the last ID of the session. */
    static List<String> useSession(List<Server> servers, HttpClient browser, String user) throws Exception {
        var first = servers.get(0).get(browser, "/login?ttl=600&user=" + user);
        for (int visits = 1; visits <= 4; visits++) {
            expect(servers.get(visits % 2).get(browser, "/visit"), Integer.toString(visits));
        }
        var last = servers.get(1).get(browser, "/renew");
        expect(servers.get(0).get(browser, "/visit"), "5");
        expect(servers.get(0).sessionsOf(user), Set.of(last));
        servers.get(1).get(browser, "/logout");
        expect(servers.get(0).get(browser, "/visit"), "anonymous");
        expect(servers.get(0).sessionsOf(user), Set.of());
        return List.of(first, last);
    }

    static void test() throws Exception {
        var gateways = System.getenv("GATEWAYS").split(",");
        var namespace = "spring:" + System.currentTimeMillis();
        var servers = List.of(Server.start(gateways[0], namespace), Server.start(gateways[gateways.length - 1], namespace));
        var browser = HttpClient.newBuilder().cookieHandler(new CookieManager()).build();
        useSession(servers, browser, "first");
        var input = new Thread(() -> {
            try {
                System.in.readAllBytes();
            } catch (IOException closed) {
                // This is the signal to stop too.
            }
        });
        input.start();
        System.out.println("ready");
        int users = 0;
        while (input.isAlive()) {
            useSession(servers, browser, "user" + ++users);
        }
        // Messages can be lost while a node is down, so the events are checked afterwards.
        var ids = useSession(servers, browser, "last");
        var idle = servers.get(0).get(browser, "/login?ttl=2&user=idle");
        for (var server : servers) {
            server.awaitEvent("SessionCreatedEvent", ids.get(0));
            server.awaitEvent("SessionDeletedEvent", ids.get(1));
            server.awaitEvent("SessionExpiredEvent", idle);
        }
        expect(servers.get(1).get(browser, "/visit"), "anonymous");
        servers.forEach(server -> server.context().close());
        System.out.println(users + " sessions");
    }

    public static void main(String[] args) {
        try {
            test();
            System.exit(0);
        } catch (Throwable failure) {
            // The servers' threads would keep the process alive.
            failure.printStackTrace();
            System.exit(1);
        }
    }
}
