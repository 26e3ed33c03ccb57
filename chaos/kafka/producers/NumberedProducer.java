import java.io.IOException;
import java.util.Properties;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringSerializer;

/** Writes numbered records with Java's producer; see __init__.py for arguments and output. */
public class NumberedProducer {
    public static void main(String[] arguments) throws Exception {
        String topic = arguments[1], name = arguments[2];
        long pauseMs = Long.parseLong(arguments[3]);
        var settings = new Properties();
        settings.put("bootstrap.servers", arguments[0]);
        for (int index = 4; index < arguments.length; index++) {
            var setting = arguments[index].split("=", 2);
            settings.put(setting[0], setting[1]);
        }
        var input = new Thread(NumberedProducer::awaitEndOfInput);
        input.setDaemon(true);
        input.start();
        int sent = 0;
        try (var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer())) {
            int partitions = producer.partitionsFor(topic).size();
            for (; input.isAlive(); sent++) {
                int number = sent, partition = sent % partitions;
                var record = new ProducerRecord<String, String>(topic, partition, null, name + "-" + number);
                producer.send(record, (stored, error) -> System.out.println(error == null
                    ? "ok " + number + " " + partition + " " + stored.offset()
                    : "failed " + number + " " + partition + " " + error.getClass().getSimpleName()));
                Thread.sleep(pauseMs);
            }
        }
        System.out.println("sent " + sent);
    }

    private static void awaitEndOfInput() {
        try {
            System.in.readAllBytes();
        } catch (IOException error) {
            error.printStackTrace();
        }
    }
}
